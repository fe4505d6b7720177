package alert_test

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

func register(service string) func(*simulation) { return registration(service, true) }

func registration(service string, added bool) func(*simulation) {
	return func(s *simulation) {
		s.events = slices.Insert(s.events, 0, &client.TimelineEvent{
			Time: time.Now(), Kind: client.TimelineRegistration, Service: "default/" + service, Node: "vm-" + service, Added: added,
		})
	}
}

func joinWithoutProxy(s *simulation) {
	detached := catalog.Problem{Code: catalog.ProblemProxyDown, Kind: "detached", Severity: catalog.SeverityDown, Text: "no proxy"}
	put(s, state.NodeStatuses, "vm-db", catalog.NodeStatus{Joined: time.Now(), Problems: []catalog.Problem{detached}})
	s.faults["db"] = fault{reason: "no-healthy-instance"}
}

func nodeCreated(name string, at time.Time) *client.TimelineEvent {
	return &client.TimelineEvent{Time: at, Kind: client.TimelineApply, Resource: client.KindNode, Name: name}
}

// createNode adds a node without a host. The timeline dates its creation age ago.
func createNode(name string, age time.Duration) func(*simulation) {
	return func(s *simulation) {
		put(s, state.Nodes, name, catalog.Node{Name: name})
		s.events = slices.Insert(s.events, 0, nodeCreated(name, time.Now().Add(-age)))
	}
}

func TestFirstDeployment(t *testing.T) {
	notListening := both(register("db"), crash("db"))
	change := registration("db", false)
	listen := both(set("db", fault{}), func(s *simulation) { s.setHealth("db", catalog.HealthPassing, "") })
	exit := func(s *simulation) {
		s.events = append(s.events, &client.TimelineEvent{
			Time: time.Now(), Kind: client.TimelineHealth, Service: "default/db", Node: "vm-db", Health: catalog.HealthCritical,
		})
	}

	for name, test := range map[string]struct {
		// Traffic starts at from. early and late are the incidents before and after the end of startupTime.
		from        int
		events      script
		early, late string
	}{
		"the application starts late":  {events: script{0: notListening, 32: listen}},
		"the application never starts": {events: script{0: notListening}, late: "service_down/db"},
		"the proxy never starts":       {events: script{0: joinWithoutProxy}, late: "proxy_down/vm-db/detached"},
		"the upstream never exists":    {events: script{0: both(register("orders"), (*simulation).deregister)}, late: "service_empty/db"},
		"the caller is never allowed":  {events: script{0: both(register("orders"), set("db", denied))}, late: "denied/orders/db"},
		"a new instance crashes":       {0, script{0: register("db"), 5: both(crash("db"), exit)}, "service_down/db", "service_down/db"},
		"an old instance is changed":   {0, script{0: both(change, crash("db"))}, "service_down/db", "service_down/db"},
		"an old instance is replaced":  {0, script{0: both(change, notListening)}, "service_down/db", "service_down/db"},
		"a new instance is changed":    {events: script{0: notListening, 5: change, 32: listen}},
		"a redeploy breaks a service":  {-60, script{0: notListening}, "service_down/db", "service_down/db"},

		"a new node never joins": {events: script{0: createNode("vm-new", 0)}, late: "node_never_joined/vm-new"},
		"an old node never joins": {
			events: script{0: createNode("vm-old", startupTime), 20: createNode("vm-new", 0)},
			early:  "node_never_joined/vm-old", late: "node_never_joined/vm-old",
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				servers := newSimulation(t).cluster()

				early := servers.recorded(test.events, test.from, 50)
				late := servers.recorded(test.events, 51, 70)
				if early != test.early || late != test.late {
					t.Errorf("got the incidents %q and then %q, want %q and %q", early, late, test.early, test.late)
				}
			})
		})
	}
}

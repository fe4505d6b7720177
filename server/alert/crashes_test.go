package alert_test

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

// instanceEvents holds the event for each symbol in a history.
var instanceEvents = map[byte]client.TimelineEvent{
	'+': {Kind: client.TimelineRegistration, Added: true},
	'-': {Kind: client.TimelineRegistration, Detail: client.EventRemoved},
	'v': {Kind: client.TimelineRegistration, Detail: client.EventNewVersion},
	'.': {Kind: client.TimelineHealth, Health: catalog.HealthPassing},
	'x': {Kind: client.TimelineHealth, Health: catalog.HealthCritical},
	'd': {Kind: client.TimelineHealth, Health: catalog.HealthCritical, Drained: true},
	's': {Kind: client.TimelineHealth, Health: catalog.HealthCritical, Detail: client.EventStarting},
	'!': {Kind: client.TimelineHealth, Health: catalog.HealthCritical, Detail: client.EventCrashed},
}

func (s *simulation) addEvent(service, node, instance string, symbol byte) {
	e := instanceEvents[symbol]
	e.Time, e.Service, e.Node, e.Instance = time.Now(), "default/"+service, node, instance
	s.events = slices.Insert(s.events, 0, &e)
}

func TestCrashesAreCountedPerService(t *testing.T) {
	// Each word of a history is an instance's ID, followed by its events. want is the final alert's cause, if any.
	for name, test := range map[string]struct {
		history, want string
		pause         time.Duration
	}{
		"one instance flaps":             {history: "a+x.x.x", want: "it became unhealthy 3 times"},
		"a scheduler replaces it":        {history: "a+x.x.x- b+x.x.x- c+", want: "its instances became unhealthy 4 times"},
		"it gets one restart":            {history: "a+x.x- b+x.x- c+x.", want: "its instances became unhealthy 3 times"},
		"it gets no restart":             {history: "a+!- b+!- c+!-", want: "its instances crashed 3 times"},
		"it crashes at startup":          {history: "a!!!", want: "it crashed 3 times"},
		"checks see the same crashes":    {history: "a+x!.x!."},
		"one burst of crashes":           {history: "a! b! c! d!", pause: time.Second},
		"rare crashes":                   {history: "a! b! c!", pause: 4 * time.Minute},
		"a deploy and its rollback":      {history: "ax. bx. cx. ax. bx. cx."},
		"deploys that stop first":        {history: "ax- b+x- c+x- d+x- e+"},
		"deploys that reuse the ID":      {history: "ax-+s.x-+s.x-+s.x-+s."},
		"deploys that change versions":   {history: "axv.xv.xv.xv."},
		"deploys that drain":             {history: "ad.d.d.d."},
		"a restart, and then deploys":    {history: "ax.x- b+x- c+x- d+x-"},
		"a batch job's retries":          {history: "a+xd.xd.xd.xd-", pause: time.Second},
		"scaling in":                     {history: "a+ b+ c+ ax- bx- cx-"},
		"batch jobs":                     {history: "a+s.x- b+s.x- c+s.x- d+s.x-"},
		"two restarts of other replicas": {history: "b+ ax.x- bx.x."},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := newSimulation(t)
				if test.pause == 0 {
					test.pause = 8 * time.Second
				}

				var cause string

				for word := range strings.FieldsSeq(test.history) {
					for _, symbol := range []byte(word[1:]) {
						<-time.After(test.pause)
						s.addEvent("db", "vm-db", word[:1], symbol)

						cause = ""
						for _, a := range s.monitor().Alerts(t.Context()) {
							cause = a.Cause
						}

						if test.want == "" && cause != "" {
							t.Fatalf("got an alert during %s: %s", word, cause)
						}
					}
				}

				if !strings.HasPrefix(cause, test.want) {
					t.Errorf("got the cause %q, want %q", cause, test.want)
				}
			})
		})
	}
}

// dbOn returns the key of db's instance on a node.
func dbOn(node string) catalog.InstanceKey {
	return catalog.InstanceKey{Service: catalog.Name{Namespace: catalog.DefaultNamespace, Name: "db"}, Node: node, ID: "db"}
}

func exitOn(nodes ...string) func(*randomMesh) {
	return func(m *randomMesh) {
		exited := catalog.CheckState{Name: "alive", Health: catalog.HealthCritical, Output: "connection refused"}
		for _, node := range nodes {
			status := catalog.InstanceStatus{Health: exited.Health, Checks: []catalog.CheckState{exited}}
			put(m.simulation, state.InstanceStatuses, dbOn(node), status)
		}
	}
}

func flapOn(nodes ...string) func(*randomMesh) {
	return func(m *randomMesh) {
		for _, node := range nodes {
			if m.second%15 == 0 {
				m.addEvent("db", node, "db", 'x')
			}
		}
	}
}

func loseNodes(nodes ...string) func(*randomMesh) {
	return func(m *randomMesh) {
		for _, node := range nodes {
			put(m.simulation, state.Leases, node, catalog.Lease{Server: "s1", Lost: true})
		}
	}
}

func reportOn(node string, p catalog.Problem) func(*randomMesh) {
	return func(m *randomMesh) {
		p.Severity, p.Service, p.Text = catalog.SeverityError, "default/db", "broken"
		m.report(node, p)
	}
}

func TestCauseIsAsLargeAsItsEffect(t *testing.T) {
	const one, two, three = "spare-1", "spare-2", "vm-db"

	everywhere := func(r response) func(request) response {
		return when(func(r request) bool { return r.to == "db" }, r)
	}
	timeouts := everywhere(response{status: timedOut, delay: 2 * time.Second})

	type faults = []func(*randomMesh)

	// cause is the alert's root cause, or empty if it must be one itself.
	for name, test := range map[string]struct {
		faults       faults
		defect       func(request) response
		alert, cause string
	}{
		"one flaps, and is down":   {faults{flapOn(one), exitOn(one)}, nil, "service_degraded/db", "flapping/db"},
		"one flaps, two are down":  {faults{flapOn(one), exitOn(one, two)}, nil, "service_degraded/db", ""},
		"one flaps, all are down":  {faults{flapOn(one), exitOn(one, two, three)}, nil, "service_down/db", ""},
		"all flap, and are down":   {faults{flapOn(one, two, three), exitOn(one, two, three)}, nil, "service_down/db", "flapping/db"},
		"two nodes are lost":       {faults{loseNodes(one, two)}, nil, "service_degraded/db", "node_stale/spare-1"},
		"all nodes are lost":       {faults{loseNodes(one, two, three)}, nil, "service_down/db", ""},
		"a node and two processes": {faults{loseNodes(one), exitOn(two, three)}, nil, "service_down/db", ""},

		"calls to a lost service": {
			faults{flapOn(one), exitOn(one, two, three)}, timeouts, "errors/db", "service_down/db",
		},
		"one is down, all time out": {faults{exitOn(one)}, timeouts, "errors/db", "latency/db"},
		"one flaps, all time out":   {faults{flapOn(one)}, timeouts, "errors/db", "latency/db"},
		"one can't call, all fail": {
			faults{reportOn(one, catalog.Problem{Code: catalog.ProblemUpstreamPort})}, everywhere(status(500)), "errors/db", "",
		},
		"one is starved, all are slow": {
			faults{reportOn(three, catalog.Problem{Code: "proxy_capacity", Kind: "cpu"})}, everywhere(late(time.Second)), "latency/db", "",
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				m := newRandomMesh(t, 0)
				monitor := m.monitor()

				var alerts []client.Alert

				for m.second = -60; m.second <= 50; m.step(nil) {
					if m.second >= 0 {
						m.defect = test.defect
						for _, fault := range test.faults {
							fault(m)
						}
					}
					if m.second%10 == 0 {
						alerts = monitor.Alerts(t.Context())
					}
				}

				text := strings.ReplaceAll(describe(alerts), "default/", "")
				if !strings.Contains(text, fmt.Sprintf("%s (%s)", test.alert, cmp.Or(test.cause, "root"))) {
					t.Errorf("want %s with the cause %q, got:\n%s", test.alert, test.cause, text)
				}
			})
		})
	}
}

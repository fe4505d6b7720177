package rpc_test

import (
	"cmp"
	"context"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/rpc"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestRejectedHostIsNeverReadmitted(t *testing.T) {
	t.Parallel()

	// The original's sessions are o1, o2 and so on, and the copy's are c1, c2 and so on. See cloneScenario.step.
	const copyFirst = "+o1@5 shutdown +c1@9 -o2@5 "

	for name, steps := range map[string]string{
		"the copy shuts down":         copyFirst + "shutdown 1m -o2@5 alert -o3@5 +c2@9",
		"the copy is partitioned":     copyFirst + "crash 1m -o2@5 alert +c1@9",
		"the copy keeps running":      copyFirst + "1m -o2@5",
		"the original lost power":     "+o1@5 crash 20s +c1@9 -o2@5 shutdown 1m -o2@5",
		"the copy ran only alone":     "+o1@5 shutdown +c1@9 shutdown +o2@5 -c2@9 shutdown 1m -c2@9",
		"the copy never held it":      "+o1@5 -c1@9 shutdown 1m -c1@9 alert +o2@5",
		"the copy was displaced":      "+o1@5 crash +c1@9 +o1@5/6 -c1@9 shutdown 1m -c1@9",
		"the original's new address":  copyFirst + "shutdown 1m -o2@6",
		"behind one NAT":              "+o1@5/1 shutdown +c1@9/1 -o2@5/1 shutdown 1m -o3@5/1 +c2@9/1",
		"a copied advertised address": "+o1@5 shutdown +c1@5/9 -o2@5 shutdown 1m -o3@5 +c2@5/9",
		"identical addresses":         "+o1@5 shutdown +c1@5 -o2@5 shutdown 1m -o2@5",
		"the servers lose quorum":     copyFirst + "shutdown outage -o2@5 1m -o2@5",
		"revoked":                     copyFirst + "shutdown revoke 1m -o2@5",
		"replaced":                    copyFirst + "shutdown replace 1m -o2@5",
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			cluster3(t, func(t *testing.T, c *several) { //nolint:thelper // the body of the test
				scenario := cloneScenario{several: c, leaf: c.servers["s1"].join("vm-a", "web"), refusal: meshpb.ReasonNodeCloned}

				for step := range strings.FieldsSeq(steps) {
					t.Log(step)
					scenario.step(step)
					wait(time.Second)
				}

				scenario.disconnect()
			})
		})
	}
}

func TestReplacedHostDoesNotHideCloneBehindNAT(t *testing.T) {
	t.Parallel()

	replaced := rpc.RejectedHost{Node: "vm-a", Address: "10.0.0.1", Reason: meshpb.ReasonNodeReplaced}
	clone := rpc.RejectedHost{Node: "vm-a", Address: "10.0.0.1", Reason: meshpb.ReasonNodeCloned}
	reply := rpc.FleetReply{Rejected: []rpc.RejectedHost{clone, replaced}}

	got := rpc.Fleet{Replies: []rpc.FleetReply{reply, reply}}.RejectedHosts()
	if want := []rpc.RejectedHost{replaced, clone}; !reflect.DeepEqual(got, want) {
		t.Errorf("got %+v, want %+v", got, want)
	}
}

// cloneScenario runs machines that share the identity of node vm-a.
type cloneScenario struct {
	*several

	leaf     *ca.Leaf
	refusal  meshpb.Reason
	attempts int
	// disconnect closes the holder's stream.
	disconnect func()
}

// step runs an action, waits for a duration, or connects: +SESSION@ADDRESS[/SOURCE] must be accepted, and the same with - rejected.
func (s *cloneScenario) step(step string) {
	server := s.servers["s1"]
	action, argument, _ := strings.Cut(strings.Replace(step, "@", "=", 1), "=")

	switch action {
	case "shutdown":
		server.goodbye(s.leaf, s.lease("vm-a").Session, true)
		s.disconnect()
	case "crash":
		s.disconnect()
	case "outage":
		s.partition(true, "s1", "s2", "s3")
		wait(time.Minute)
		s.partition(false, "s1", "s2", "s3")
		s.lead("s2")
	case "revoke":
		server.update(func(tx *state.Tx) error {
			return state.Clusters.Put(tx, state.Singleton{}, state.Cluster{TrustDomain: trustDomain, FeatureLevel: catalog.FeatureLevel})
		})
		server.revoke("vm-a")
		s.refusal = meshpb.ReasonNodeRevoked
	case "replace":
		server.admitted("vm-a", withSecret(server.token("vm-a", true)))
		s.refusal = meshpb.ReasonNodeReplaced
	case "alert":
		hosts := server.rpc.AskFleet(s.t.Context(), rpc.FleetRequest{Rejected: true}).RejectedHosts()
		if len(hosts) != 1 || hosts[0].Reason != meshpb.ReasonNodeCloned {
			s.t.Errorf("rejected hosts: got %+v, want one clone", hosts)
		}
	default:
		if argument == "" {
			wait(check.Must(time.ParseDuration(action)))
		} else {
			s.connect(action[1:], argument, action[0] == '+')
		}
	}
}

// connect uses another server each time, so that no decision can depend on one server's memory.
func (s *cloneScenario) connect(session, addresses string, wantAccepted bool) {
	s.attempts++
	server := s.servers[[]string{"s1", "s2", "s3"}[s.attempts%3]]

	advertised, source, _ := strings.Cut(addresses, "/")
	ctx, cancel := context.WithCancel(at(s.t.Context(), s.leaf, "10.0.0."+cmp.Or(source, advertised)))

	stream, err := server.tryPipe(ctx, &meshpb.Hello{FeatureLevel: catalog.FeatureLevel, Session: session, Address: "10.0.0." + advertised + ":7443"})
	if err != nil {
		cancel()

		if reason, _ := meshpb.ReasonOf(err); wantAccepted || reason != s.refusal {
			s.t.Errorf("%s was rejected: %v", session, err)
		}

		return
	}

	if !wantAccepted {
		s.t.Errorf("%s was accepted", session)
	}

	stream.beat(ctx)
	s.disconnect = cancel
}

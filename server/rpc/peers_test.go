package rpc_test

import (
	"slices"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/rpc"
	"github.com/meshd/meshd/server/state"
)

func name(service string) catalog.Name {
	return catalog.Name{Namespace: catalog.DefaultNamespace, Name: service}
}

// The word of the server that a node is connected to counts, by the newest lease; of a
// node that is connected nowhere, the newest word.
func TestMergedPropagation(t *testing.T) {
	t.Parallel()
	t0 := time.Unix(1000, 0)
	refusing := rpc.Proxy{Node: "b", ID: "p", Refused: "no key"}
	f := rpc.Fleet{Replies: []rpc.FleetReply{
		{Server: "s1", Propagation: map[string]rpc.NodePropagation{
			"a": {Epoch: 3, Proxies: 1, Closed: 1}, // half open: it has moved to s2
			"b": {Epoch: 1, Proxies: 1, Refused: 1, Refusals: []rpc.Proxy{refusing}},
			"c": {Proxies: 1, Offline: 1, Reported: t0},
			"z": {Epoch: 1, Proxies: 1, Applied: 1}, // of another service
		}},
		{Server: "s2", Propagation: map[string]rpc.NodePropagation{
			"a": {Epoch: 4, Proxies: 2, Applied: 2, Closed: 5},
			"b": {Proxies: 1, Applied: 1, Reported: t0},
			"c": {Proxies: 2, Offline: 1, Applied: 1, Reported: t0.Add(time.Second)},
		}},
	}}
	got := f.Propagation([]catalog.Name{name("web")}, func(catalog.Name) []string { return []string{"a", "b", "c", "d"} })
	want := []rpc.Propagation{{
		Service: name("web"), Proxies: 6, Applied: 3, Refused: 1, Offline: 2, Closed: 5, Refusals: []rpc.Proxy{refusing},
		Pending: []string{"b", "c", "d"},
	}}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("(-want +got):\n%s", diff)
	}
}

func TestMergedProxiesCallersAndHeld(t *testing.T) {
	t.Parallel()
	t0 := time.Unix(1000, 0)
	f := rpc.Fleet{Replies: []rpc.FleetReply{
		{
			Callers: []catalog.Name{name("web"), name("cron")}, Held: []string{"b", "a"},
			Proxies: []rpc.Proxy{{Node: "a", ID: "p", Reported: t0.Add(time.Hour)}, {Node: "b", ID: "p", Reported: t0}},
		},
		{
			Callers: []catalog.Name{name("web")}, Held: []string{"c"},
			Proxies: []rpc.Proxy{
				{Node: "b", ID: "p", Reported: t0.Add(time.Second), Closed: 7},
				{Node: "a", ID: "p", Reported: t0, Connected: true, Epoch: 2},
			},
		},
	}}
	if diff := cmp.Diff([]catalog.Name{name("cron"), name("web")}, f.Callers()); diff != "" {
		t.Errorf("callers (-want +got):\n%s", diff)
	}
	if diff := cmp.Diff([]string{"a", "b", "c"}, f.Held()); diff != "" {
		t.Errorf("held (-want +got):\n%s", diff)
	}
	want := []rpc.Proxy{{Node: "a", ID: "p", Reported: t0, Connected: true, Epoch: 2}, {Node: "b", ID: "p", Reported: t0.Add(time.Second), Closed: 7}}
	if diff := cmp.Diff(want, f.Proxies()); diff != "" {
		t.Errorf("proxies (-want +got):\n%s", diff)
	}
}

func TestUnknownUpstreamsOfAnotherServer(t *testing.T) {
	t.Parallel()
	cluster3(t, func(t *testing.T, c *several) { //nolint:thelper // the body of the test
		leaf := c.nodes(1)[0]
		register(t, direct{c.servers["s1"], leaf}, definition(t, leaf.ID().Name, api(""), catalog.HealthPassing))

		agent := c.servers["s2"].dialPipe(leaf, "a")
		agent.beat(t.Context())
		agent.up <- &meshpb.SyncRequest{Message: &meshpb.SyncRequest_Subscribe{Subscribe: &meshpb.Subscribe{
			Topics: []*meshpb.Topic{topicUpstream("api", "api"), topicUpstream("api", "typo"), topicUpstream("elsewhere", "typo")},
		}}}
		wait(0)

		got := c.servers["s3"].rpc.AskFleet(t.Context(), rpc.FleetRequest{UnknownUpstreams: true}).UnknownUpstreams()
		if diff := cmp.Diff(map[catalog.Name][]catalog.Name{name("api"): {name("typo")}}, got); diff != "" {
			t.Error(diff)
		}
	})
}

// A rollout counts the proxies at all servers. One that can't be asked is named as long
// as some node holds its lease there.
func TestPropagationOverSeveralServers(t *testing.T) {
	t.Parallel()
	cluster3(t, func(t *testing.T, c *several) { //nolint:thelper // the body of the test
		var sessions []*session
		for i, leaf := range c.nodes(2) {
			node := leaf.ID().Name
			register(t, direct{c.servers["s1"], leaf}, definition(t, node, api(""), catalog.HealthPassing))
			s := c.servers[[]string{"s2", "s3"}[i]].dialPipe(leaf, "a")
			s.beat(t.Context())
			sessions = append(sessions, s)
		}
		sessions[0].up <- &meshpb.SyncRequest{Message: &meshpb.SyncRequest_Subscribe{Subscribe: &meshpb.Subscribe{
			Topics: []*meshpb.Topic{topicUpstream("cron", "api")},
		}}}
		at := c.servers["s1"].intention("web", "api", intentions.Allow)
		report := func(s *session, at catalog.Position) {
			position := &meshpb.Position{Generation: at.Generation, Revision: at.Revision}
			s.up <- &meshpb.SyncRequest{Message: &meshpb.SyncRequest_Applied{Applied: &meshpb.Applied{
				Proxy: "p", Position: position, Confirmed: position, Closed: 2,
			}}}
			wait(0)
		}
		report(sessions[0], at)
		look := func() (rpc.Propagation, []string) {
			all, unasked := c.servers["s1"].rpc.Propagation(t.Context(), at, []catalog.Name{name("api")})
			return all[0], unasked
		}
		if r, unasked := look(); r.Done() || r.Applied != 1 || r.Proxies != 2 || unasked != nil {
			t.Errorf("one of two: %+v, not asked %v", r, unasked)
		}
		report(sessions[1], at)
		if r, unasked := look(); !r.Done() || r.Closed != 4 || unasked != nil {
			t.Errorf("both: %+v, not asked %v", r, unasked)
		}
		if callers := c.servers["s3"].rpc.AskFleet(t.Context(), rpc.FleetRequest{Callers: []catalog.Name{name("api")}}).Callers(); !slices.Equal(callers, []catalog.Name{name("cron")}) {
			t.Errorf("callers: %v", callers)
		}
		c.deaf("s3")
		if r, unasked := look(); r.Done() || r.Offline != 1 || !slices.Equal(unasked, []string{"s3"}) {
			t.Errorf("s3 can't be asked: %+v, not asked %v", r, unasked)
		}
		sessions[1].hangUp()
		wait(2 * rpc.DefaultLease)
		if r, unasked := look(); r.Done() || unasked != nil {
			t.Errorf("s3 has nobody any more: %+v, not asked %v", r, unasked)
		}
		sessions[0].hangUp()
		wait(0)
	})
}

// Each server forgets a node that was deleted; its stream ends wherever it is.
func TestDeletedNodeAtAnotherServer(t *testing.T) {
	t.Parallel()
	cluster3(t, func(t *testing.T, c *several) { //nolint:thelper // the body of the test
		leaf := c.nodes(1)[0]
		s := c.servers["s3"].dialPipe(leaf, "a")
		s.beat(t.Context())
		c.servers["s2"].update(func(tx *state.Tx) error { state.Nodes.Delete(tx, "vm-0"); return nil })
		if reason := reasonOf(<-s.done); reason != meshpb.ReasonNodeUnknown {
			t.Errorf("the stream ended by %q", reason)
		}
		wait(5 * time.Second)
		if n := state.NodeIdentities.Len(c.servers["s1"].state.Snapshot()); n != 0 {
			t.Errorf("%d identities are left", n)
		}
	})
}

package rpc_test

import (
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestOldProxiesCountUntilTheAgentKnows(t *testing.T) {
	t.Parallel()

	cluster3(t, func(t *testing.T, c *several) {
		t.Helper()

		const level = catalog.FeatureLevel

		leaf := c.nodes(1)[0]

		var current *session
		connect := func(level int32, report string) {
			if current != nil {
				current.cut()
				wait(time.Second)
			}

			hello := &meshpb.Hello{Session: "a", FeatureLevel: level, OldProxies: []byte(report)}
			current = check.Must(c.servers["s1"].tryPipe(as(t.Context(), leaf), hello))
		}
		report := func(processes ...catalog.OldProxy) {
			problems := &meshpb.Problems{OldProxies: encode(t, append([]catalog.OldProxy{}, processes...))}
			current.up <- &meshpb.SyncRequest{Message: &meshpb.SyncRequest_Problems{Problems: problems}}
		}
		expect := func(when string, want int) (revision uint64) {
			t.Helper()
			wait(time.Second)

			status, _ := state.NodeStatuses.Get(c.servers["s3"].state.Snapshot(), "vm-0")
			if got := status.Value.LowestLevel(); got != want {
				t.Errorf("%s: the lowest level is %d, want %d", when, got, want)
			}

			return status.Revision
		}

		connect(level-1, "[]")
		connect(level, "null")
		expect("after an upgrade", level-1)

		report(catalog.OldProxy{PID: 7, FeatureLevel: level - 2, Sessions: new(2)})
		before := expect("after a report", level-2)

		report(catalog.OldProxy{PID: 7, FeatureLevel: level - 2, Sessions: new(1)})
		if expect("after a session ended", level-2) != before {
			t.Error("a session count caused a write")
		}

		connect(level, "null")
		expect("after an agent restart", level-2)

		report()
		expect("after the process exited", level)
	})
}

func TestOldProxiesAcrossServers(t *testing.T) {
	t.Parallel()

	cluster3(t, func(t *testing.T, c *several) {
		t.Helper()

		remote := c.servers["s2"]
		remote.listenInMemory()

		for node, answer := range map[string]flow.Answer{
			"new":    {Done: true, Detail: encode(t, []catalog.OldProxy{{PID: 7}})},
			"broken": {Done: true, Error: "no memory"},
			"frozen": {},
		} {
			leaf := remote.join(node, "web")
			remote.connect(leaf, node)

			stream := check.Must(remote.dial(leaf).Watch(t.Context()))
			go (&watched{t: t, stream: stream}).remember(func(tally.Question) flow.Answer { return answer })
		}
		wait(time.Second)

		got := map[string]client.HostFailure{}
		for node, host := range check.Must(c.servers["s1"].rpc.OldProxies(t.Context(), []string{"new", "broken", "frozen"}, time.Minute)) {
			got[node] = host.Failure
		}

		if diff := cmp.Diff(map[string]client.HostFailure{"new": "", "broken": client.HostFailed}, got); diff != "" {
			t.Errorf("failures (-want +got):\n%s", diff)
		}

		c.deaf("s2")
		if hosts := check.Must(c.servers["s1"].rpc.OldProxies(t.Context(), []string{"new"}, time.Minute)); len(hosts) > 0 {
			t.Errorf("an unreachable server's hosts responded: %v", hosts)
		}
	})
}

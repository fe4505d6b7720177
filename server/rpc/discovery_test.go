package rpc_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/grpc/metadata"

	"github.com/meshd/meshd/internal/observation"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/server/internal/discovery"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestDiscoverAcrossServers(t *testing.T) {
	cluster3(t, func(t *testing.T, c *several) {
		t.Helper()

		remote := c.servers["s2"]
		remote.listenInMemory()

		for node, answer := range map[string]flow.Answer{
			"opted-in": {Done: true, Detail: encode(t, observation.Report{Discovering: true})},
			"plain":    {Done: true, Detail: encode(t, observation.Report{})},
			"broken":   {Done: true, Error: "no memory"},
			"frozen":   {},
		} {
			leaf := remote.join(node, "web")
			remote.connect(leaf, node)

			ctx := t.Context()
			if node == "opted-in" {
				ctx = metadata.AppendToOutgoingContext(ctx, observation.OptInHeader, "true")
			}
			stream, err := remote.dial(leaf).Watch(ctx)
			check.NoError(t, err)

			go (&watched{t: t, stream: stream}).remember(func(tally.Question) flow.Answer { return answer })
		}
		wait(time.Second)
		synctest.Wait()

		expect := func(q discovery.Query, want map[string]string) {
			t.Helper()

			responses, err := c.servers["s1"].rpc.Discover(t.Context(), q)
			check.NoError(t, err)

			got := map[string]string{}
			for node, response := range responses {
				got[node] = response.Unknown
			}

			diff := cmp.Diff(want, got)
			if diff != "" {
				t.Errorf("%+v (-want +got):\n%s", q, diff)
			}
		}

		started := time.Now()
		expect(discovery.Query{OptedIn: true}, map[string]string{"opted-in": ""})
		if time.Since(started) > 0 {
			t.Error("the query waited for a host that hasn't opted in")
		}

		expect(discovery.Query{}, map[string]string{"opted-in": "", "plain": "disabled", "broken": "failed", "frozen": "silent"})

		c.deaf("s2")
		expect(discovery.Query{Nodes: []string{"opted-in"}}, map[string]string{"opted-in": "silent"})
	})
}

package ceilings_test

import (
	"encoding/json"
	"flag"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/bench/agents"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
)

var denyHosts = flag.Int("deny-hosts", check.Size(20, 1000), "number of simulated hosts for a deny, with ten intentions each")

// The response to a deny names its callers, and its size doesn't depend on the size of the mesh.
func TestDenyNamesItsCallers(t *testing.T) {
	ctx, n := t.Context(), *denyHosts
	server := meshtest.Start(t, meshtest.Config{Servers: 1}).Servers[0]

	mesh := agents.NewMesh(agents.Size{Agents: n, Services: 5 * n, Instances: 5 * n, Intentions: 10 * n}, server.API, []string{server.Address()})
	check.NoError(t, mesh.Join(ctx))

	fleet := mesh.Fleet()

	var running sync.WaitGroup
	t.Cleanup(running.Wait)
	running.Go(func() { _ = fleet.RunInTurns(ctx, concurrentHosts) })

	check.NoError(t, fleet.AwaitConnected(ctx))
	check.NoError(t, mesh.Register(ctx, fleet))
	check.NoError(t, mesh.Allow(ctx))
	running.Go(func() {
		mesh.ServeTraffic(ctx, fleet, func() agents.Incident { return agents.Incident{} }, func(error) {})
	})

	for source, destination := range map[string]string{"svc-00001": "svc-00002", "*": agents.Common} {
		spec := check.Must(json.Marshal(intentions.Intention{Source: source, Destination: destination, Action: intentions.Deny}))
		request := client.ApplyRequest{Resources: []client.Resource{{Kind: client.KindIntention, Spec: spec}}}

		check.Within(t, check.Timeout, "the hosts report their traffic", func() string {
			if effect := server.API.PreviewWithin(ctx, check.Timeout, client.PreviewRequest{Resources: request.Resources}); !effect.Cuts() {
				return string(check.Must(json.Marshal(effect)))
			}
			return ""
		})

		started := time.Now()
		result, err := server.API.Apply(client.WithEffect(ctx), request)
		check.NoError(t, err)

		effect, size := result.Effect, len(check.Must(json.Marshal(result)))
		t.Logf("deny %s → %s: %d bytes after %s, %d callers named, %d omitted, incomplete: %q",
			source, destination, size, time.Since(started), len(effect.Findings), effect.Omitted, effect.Incomplete)

		named := slices.ContainsFunc(effect.Findings, func(f client.Finding) bool { return f.Source == source || source == "*" })
		if size >= 100_000 || !named && len(effect.Incomplete) == 0 {
			t.Errorf("deny %s → %s: %d bytes, with the effect %+v", source, destination, size, effect)
		}
	}
}

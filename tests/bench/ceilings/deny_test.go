package ceilings_test

import (
	"encoding/json"
	"flag"
	"io"
	"net"
	"os"
	"os/exec"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/bench/agents"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
	"github.com/meshd/meshd/tests/testutil/programs"
)

var denyHosts = flag.Int("deny-hosts", check.Size(20, 1000), "number of simulated hosts for a deny, with ten intentions each")

// A deny names its callers, and what meshctl transfers for that doesn't depend on the size of the mesh.
func TestDenyNamesItsCallers(t *testing.T) {
	ctx, n := t.Context(), *denyHosts
	server := meshtest.Start(t, meshtest.Config{Servers: 1}).Servers[0]

	mesh := agents.NewMesh(agents.Size{Agents: n, Services: 5 * n, Instances: 5 * n, Intentions: 10 * n}, server.API, []string{server.Address()})
	check.NoError(t, mesh.Join(ctx))

	fleet := mesh.Fleet()

	var running sync.WaitGroup
	t.Cleanup(running.Wait)
	running.Go(func() { _ = fleet.RunInTurns(ctx, concurrentHosts) })
	running.Go(func() { fleet.SimulateProxies(ctx) })

	check.NoError(t, fleet.AwaitConnected(ctx))
	check.NoError(t, mesh.Register(ctx, fleet))
	check.NoError(t, mesh.Allow(ctx))
	running.Go(func() {
		mesh.ServeTraffic(ctx, fleet, func() agents.Incident { return agents.Incident{} }, func(error) {})
	})

	for source, destination := range map[string]string{"svc-00001": "svc-00002", "*": agents.Common} {
		spec := check.Must(json.Marshal(intentions.Intention{Source: source, Destination: destination, Action: intentions.Deny}))
		request := client.PreviewRequest{Resources: []client.Resource{{Kind: client.KindIntention, Spec: spec}}}

		check.Within(t, check.Timeout, "the hosts report their traffic", func() string {
			if effect := server.API.PreviewWithin(ctx, check.Timeout, request); !effect.Cuts() {
				return string(check.Must(json.Marshal(effect)))
			}
			return ""
		})

		address, transferred := countingRelay(t, strings.TrimPrefix(server.AdminAddress(), "unix://"))
		deny := exec.CommandContext(ctx, meshtest.Program(t, programs.Meshctl), "--addr", address, "intention", "deny", source, destination, "--replace")

		output, err := deny.CombinedOutput() // on a busy machine, it can fail because the hosts confirm late
		t.Logf("deny %s → %s: %d bytes, error %v:\n%s", source, destination, transferred.Load(), err, output)

		if transferred.Load() >= 100_000 || !strings.Contains(string(output), "this change cuts "+strings.Replace(source, "*", "svc-", 1)) {
			t.Errorf("deny %s → %s must name its callers, and transfer under 100 KB", source, destination)
		}
	}
}

// countingRelay returns an address that leads to a Unix socket, and the number of bytes that have passed in both directions.
func countingRelay(t *testing.T, socket string) (string, *atomic.Int64) {
	t.Helper()

	dir := check.Must(os.MkdirTemp("", "relay")) //nolint:usetesting // socket paths must be short
	listener := check.Must(net.Listen("unix", dir+"/s"))
	t.Cleanup(func() { _, _ = listener.Close(), os.RemoveAll(dir) })

	var total atomic.Int64

	pass := func(to, from net.Conn) {
		_, _ = io.Copy(to, io.TeeReader(from, byteCounter{&total}))
		_ = to.Close()
	}

	go func() {
		for {
			front, err := listener.Accept()
			if err != nil {
				return
			}

			back, err := net.Dial("unix", socket)
			if err != nil {
				_ = front.Close()
				continue
			}

			go pass(front, back)
			go pass(back, front)
		}
	}()

	return "unix://" + dir + "/s", &total
}

type byteCounter struct{ total *atomic.Int64 }

func (c byteCounter) Write(p []byte) (int, error) {
	c.total.Add(int64(len(p)))
	return len(p), nil
}

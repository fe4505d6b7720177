//go:build integration

package upgrade_test

import (
	"context"
	"os"
	"os/exec"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
	"github.com/meshd/meshd/tests/testutil/meshtest"
	"github.com/meshd/meshd/tests/testutil/programs"
)

// TestStarvedServers counts elections during six minutes next to eight busy loops.
func TestStarvedServers(t *testing.T) {
	clusters := startComparedClusters(t)

	ctx, cancel := context.WithTimeout(t.Context(), 6*time.Minute)
	defer cancel()

	var group sync.WaitGroup
	for range 8 {
		loop := exec.CommandContext(ctx, "sh", "-c", "while :; do :; done")
		check.NoError(t, machines.Spawn(loop))
		group.Go(func() { _ = loop.Wait() }) // it is always killed
	}

	for name, mesh := range clusters {
		group.Go(func() {
			before := countElections(mesh)
			acknowledged, failed := writeUntilDone(ctx, mesh.Servers[1].API)
			elections := countElections(mesh) - before

			t.Logf("%s: %d elections, %d writes acknowledged, %d failed", name, elections, acknowledged, failed)
			if before == 0 || acknowledged == 0 {
				t.Errorf("%s: the first election or the writes weren't counted", name)
			}
			if elections > 0 {
				t.Errorf("%s: want no elections", name)
			}
		})
	}
	group.Wait()
}

// TestPausedServers counts elections while whole clusters pause, like VMs whose hypervisor is overcommitted.
func TestPausedServers(t *testing.T) {
	const pauses, length = 10, 900 * time.Millisecond

	for name, mesh := range startComparedClusters(t) {
		before := countElections(mesh)

		for range pauses {
			for _, server := range mesh.Servers {
				server.Freeze()
			}
			<-time.After(length)

			for _, server := range mesh.Servers {
				server.Thaw()
			}
			<-time.After(length / 3)
			mesh.AwaitCluster()
		}

		elections := countElections(mesh) - before
		t.Logf("%s: %d elections in %d pauses of %s", name, elections, pauses, length)
		if elections > 0 {
			t.Errorf("%s: want no elections", name)
		}
	}
}

func startComparedClusters(t *testing.T) map[string]*meshtest.Mesh {
	t.Helper()

	if !check.Full() {
		t.Skip("a benchmark that needs the whole machine: set FULL=1")
	}

	return map[string]*meshtest.Mesh{
		"current": meshtest.Start(t, meshtest.Config{Servers: 3}),
		"mixed":   meshtest.Start(t, meshtest.Config{Servers: 3, ServerReleases: []programs.Release{programs.Latest()}}),
	}
}

func countElections(mesh *meshtest.Mesh) int {
	count := 0
	for _, server := range mesh.Servers {
		log := check.Must(os.ReadFile(server.Machine.Path("server.log")))
		count += strings.Count(string(log), `msg="election won"`)
	}
	return count
}

func writeUntilDone(ctx context.Context, api *client.Client) (acknowledged, failed int) {
	tick := time.NewTicker(500 * time.Millisecond)
	defer tick.Stop()

	for {
		<-tick.C
		_, err := api.JoinToken(ctx, client.JoinTokenRequest{Node: "vm-a"})

		switch {
		case ctx.Err() != nil:
			return acknowledged, failed
		case err != nil:
			failed++
		default:
			acknowledged++
		}
	}
}

package sim_test

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/model/sim"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestRestoreKeepsReplacedHostOut(t *testing.T) {
	t.Parallel()

	simulate(t, func(t *testing.T, mesh *sim.Mesh) {
		w := newWorld(t, mesh, 0, len(mainServices))
		n := w.nodes[0]

		w.join(n)
		w.deleteNode(n)

		// The replaced host's monitor fails the test if it receives a plan. The second restore starts from a node without a host.
		for range 2 {
			w.restore(0)
			time.Sleep(settleTime)
		}

		w.join(n)
		w.converge()
	})
}

// A restore must finish while clients keep writing, and must not undo any revocation that a server has acknowledged.
func TestRestoreKeepsConcurrentRevocations(t *testing.T) {
	t.Parallel()

	simulate(t, func(t *testing.T, mesh *sim.Mesh) {
		w := newWorld(t, mesh, 0, 1)

		const tokenCount = 150

		accessors := make(chan string, tokenCount)
		for i := range tokenCount {
			request := client.TokenRequest{Description: fmt.Sprint("leaked-", i), Policies: []string{"read-only"}}
			accessors <- send(w, (*client.Client).CreateToken, request).Token.Accessor
		}

		close(accessors)
		w.saveSnapshot()
		w.Network.SetLatency(5 * time.Millisecond)

		var writers sync.WaitGroup
		for _, server := range w.Servers {
			writers.Go(func() { deleteTokens(w.Context(), t, server.API, accessors) })
		}

		w.restore(1)

		if len(accessors) == 0 {
			t.Error("the restore didn't finish until the writers had stopped")
		}

		writers.Wait()

		for _, token := range check.Must(w.Servers[0].API.Tokens(w.Context())).Tokens {
			if strings.HasPrefix(token.Description, "leaked-") {
				t.Errorf("the restore has revived token %s", token.Description)
			}
		}
	})
}

// deleteTokens deletes each token, and repeats a request only if it failed.
func deleteTokens(ctx context.Context, t *testing.T, api *client.Client, accessors <-chan string) {
	t.Helper()

	for accessor := range accessors {
		err := sim.Await(time.Minute, func() error {
			_, err := api.DeleteToken(ctx, accessor, false)
			if client.CodeOf(err) == client.CodeNotFound {
				return nil // an attempt with an unknown outcome has deleted it
			}

			return err
		})
		if err != nil {
			t.Errorf("delete token %s: %v", accessor, err)
		}
	}
}

func TestRebuiltClusterAdmitsOnlyTheSnapshotsHosts(t *testing.T) {
	t.Parallel()

	simulate(t, func(t *testing.T, mesh *sim.Mesh) {
		w := newWorld(t, mesh, 0, 2)
		n := w.nodes[1]
		original := n.host

		// The later host's certificate has to be recent enough to pass for a renewal.
		original.PowerOff()
		time.Sleep(ca.Backdate + time.Second)

		later := w.boot(n, w.joinToken(n, true))
		n.host = later
		check.NoError(t, sim.Await(settleTime, w.checkPlans))

		w.StopServers()

		for _, server := range w.Servers {
			check.NoError(t, os.RemoveAll(filepath.Join(server.Config.DataDir, "store")))
		}

		w.StartServers()
		w.restore(0)
		time.Sleep(settleTime)

		if later.Proxy.Plan().Position.Generation == w.position().Generation {
			t.Fatal("the later host was admitted by its certificate alone")
		}

		w.expel(n)
		n.host = original
		w.converge()
	})
}

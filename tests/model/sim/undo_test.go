package sim_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/model/sim"
	"github.com/meshd/meshd/tests/testutil/check"
)

// applyNodeSet applies a node's own set with --prune. The set also keeps a namespace, so that it is never empty.
func (w *world) applyNodeSet(n *node, resources ...client.Resource) {
	resources = append(resources, resource(client.KindNamespace, map[string]string{"name": n.name}))
	send(w, (*client.Client).Apply, client.ApplyRequest{Set: n.name, Prune: true, PruneConnected: true, Resources: resources})
}

// undoPrune applies a pruned node again. Its host must return, unless the node was deleted for good first.
func (w *world) undoPrune(n *node, deleteFirst bool) {
	pruned := n.pruned
	n.pruned = nil

	if deleteFirst {
		w.deleteNode(n)
	} else {
		w.outsiders = slices.DeleteFunc(w.outsiders, func(h *host) bool { return h == pruned })
		pruned.registered = false
		n.host = pruned
	}

	w.Logf("apply node %s to its set again", n.name)
	w.applyNodeSet(n, resource(client.KindNode, n.spec()))
	n.exists = true
}

// joinAndRestore restores a snapshot that has a host's join token, but not the host. The host must stay, unless the restore revokes it.
func (w *world) joinAndRestore(n *node, token string, revoke bool) {
	index := len(w.snapshots)

	w.saveSnapshot()
	w.joinWith(n, token)
	w.restoreWith(index, client.RestoreOptions{RevokeLaterHosts: revoke})
	w.snapshots = w.snapshots[:index] // restoreAndCleanUp assumes that a snapshot's tokens admit no later host

	if !revoke {
		n.exists = true
		return
	}

	n.revoked = true
	n.leakedToken = token
	n.host.revoked = true
	w.lockOut(n)
}

func TestUndoPrune(t *testing.T) {
	t.Parallel()

	simulate(t, func(t *testing.T, mesh *sim.Mesh) {
		w := newWorld(t, mesh, 0, len(mainServices))
		web, api, db := w.nodes[0], w.nodes[1], w.nodes[2]

		w.applyNodeSet(web, resource(client.KindNode, web.spec()))

		request := client.ApplyRequest{Set: web.name, Prune: true, Resources: []client.Resource{resource(client.KindNode, api.spec())}, DryRun: true}
		request.PruneConnected = true

		warnings := strings.Join(send(w, (*client.Client).Apply, request).Warnings, "\n")
		if !strings.Contains(warnings, "connected hosts") {
			t.Errorf("no warning about the connected host: %q", warnings)
		}

		request.DryRun = false
		request.PruneConnected = false

		if _, err := w.Servers[0].API.Apply(w.Context(), request); client.CodeOf(err) != client.CodeConflict {
			t.Fatalf("pruning a connected host: %v, want a conflict", err)
		}

		for _, n := range []*node{web, api, db} {
			w.pruneNode(n)
		}

		time.Sleep(10 * time.Second)
		w.undoPrune(web, false)
		w.undoPrune(db, true)
		check.NoError(t, sim.Await(settleTime, w.checkPlans))

		// A rotation doesn't wait for a pruned host.
		w.rotateRoot()
		w.converge()
		w.undoPrune(api, false)
		w.converge()
	})
}

func TestRestoreAfterScaleOut(t *testing.T) {
	t.Parallel()

	simulate(t, func(t *testing.T, mesh *sim.Mesh) {
		w := newWorld(t, mesh, 0, len(mainServices))

		request := client.JoinTokenRequest{NamePrefix: "vm-", Services: mainServices, MaxUses: 10, TTL: catalog.Duration(time.Hour)}
		token := send(w, (*client.Client).JoinToken, request).Token

		for i, revoke := range []bool{false, true} {
			w.joinAndRestore(w.nodes[len(mainServices)+i], token, revoke)
			check.NoError(t, sim.Await(settleTime, w.checkPlans))
		}
	})
}

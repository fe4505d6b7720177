package sim_test

import (
	"fmt"
	"slices"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/model/sim"
)

func (n *node) spec() catalog.Node {
	return catalog.Node{Name: n.name, Services: []string{n.service, optionalService}}
}

func (w *world) joinToken(n *node, replace bool, expected ...client.Code) string {
	request := client.JoinTokenRequest{Node: n.name, Services: n.spec().Services, Replace: replace, TTL: catalog.Duration(24 * time.Hour)}
	return send(w, (*client.Client).JoinToken, request, expected...).Token
}

// join gives a node's name to a new host. A host that held the name keeps running, and must stay out.
func (w *world) join(n *node) { w.joinWith(n, w.joinToken(n, true)) }

func (w *world) joinWith(n *node, token string) {
	w.Logf("join a new host as %s", n.name)

	newcomer := w.boot(n, token)
	hasCertificate := func() error {
		if newcomer.Proxy.Plan().Leaf(n.service) == nil {
			return fmt.Errorf("%s has no certificate", newcomer)
		}

		return nil
	}

	if err := sim.Await(20*time.Second, hasCertificate); err != nil {
		w.repairServers()
		w.require("a new host joins", convergenceLimit, hasCertificate)
	}

	w.lockOut(n)
	n.host = newcomer
	n.exists = true
	n.revoked = false
	n.pruned = nil
}

// lockOut records that a node's host must receive no more updates.
func (w *world) lockOut(n *node) {
	if n.host == nil {
		return
	}

	time.Sleep(time.Second) // the documented time for a revocation to take effect
	n.host.monitor.lockOut(cutoff{position: w.position(), generations: slices.Clone(w.generations)})
	w.expel(n)
}

func (w *world) revoke(n *node) {
	n.leakedToken = w.joinToken(n, true)

	w.Logf("revoke %s", n.host)
	send(w, (*client.Client).Revoke, client.RevokeRequest{Node: n.name})

	n.revoked = true
	n.host.revoked = true
	w.lockOut(n)
}

// revokeLeaf revokes a node's main service certificate, which its host must replace by itself.
func (w *world) revokeLeaf(n *node) {
	leaf := n.host.Proxy.Plan().Leaf(n.service)
	if leaf == nil {
		return // the proxy is down
	}

	w.Logf("revoke the certificate of %s on %s", n.service, n.host)

	// The servers forget the certificates of a retired root, which an unreachable host may still have.
	request := client.RevokeRequest{Serial: leaf.Chain()[0].SerialNumber.Text(16)}
	send(w, (*client.Client).Revoke, request, client.CodeNotFound)

	w.revokedLeaves = append(w.revokedLeaves, leaf)
}

func (w *world) deleteNode(n *node) {
	w.Logf("delete node %s", n.name)

	leaves := serviceLeaves(n)

	// An attempt with an unknown outcome may have deleted it already.
	request := client.DeleteRequest{Resources: []client.Ref{{Kind: client.KindNode, Parts: []string{n.name}}}}
	send(w, (*client.Client).DeleteAll, request, client.CodeNotFound)

	w.revokedLeaves = append(w.revokedLeaves, leaves...)
	n.exists = false
	w.expel(n)
}

// serviceLeaves returns the certificates that a node's proxy is using.
func serviceLeaves(n *node) []*ca.Leaf {
	if n.host == nil {
		return nil
	}

	return slices.Clone(n.host.Proxy.Plan().Leaves)
}

func (w *world) pruneNode(n *node) {
	w.Logf("add node %s to a set, and prune it", n.name)
	w.applyNodeSet(n, resource(client.KindNode, n.spec()))

	leaves := serviceLeaves(n)
	w.applyNodeSet(n)

	w.revokedLeaves = append(w.revokedLeaves, leaves...)
	n.pruned = n.host
	n.exists = false
	w.expel(n)
}

// tryRevokedName boots a host under a revoked name, with a token that must not admit it: one that predates the revocation, or a new one
// without --replace, as a routine provisioning run would create.
func (w *world) tryRevokedName(n *node) {
	token := n.leakedToken
	leaked := w.flipCoin()
	w.Logf("try to join as the revoked %s (leaked token: %t)", n.name, leaked)

	if !leaked {
		token = w.joinToken(n, false, client.CodeConflict)
	}

	if token == "" {
		return // the servers refused to create it
	}

	intruder := w.boot(n, token)
	time.Sleep(5 * time.Second)

	if len(intruder.Proxy.Plan().Leaves) > 0 {
		w.violate("a revoked host stays out", "%s has joined", intruder)
	}

	intruder.PowerOff()
}

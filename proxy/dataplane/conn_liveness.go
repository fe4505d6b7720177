package dataplane

import (
	"slices"
	"time"

	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/internal/delivery"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/internal/liveness"
	"github.com/meshd/meshd/proxy/sock"
)

// lost reports whether a link that the connection depends on is lost, by the rule of package liveness. Connections with applications
// and the clients of ingress gateways are left to the kernel.
func (c *connection) lost(now time.Time, nodes *nodeStates) bool {
	if c.messageInTransit(now) {
		return false
	}

	c.mu.Lock()
	peer, server := c.authLocked(), c.sides[1]
	c.mu.Unlock()

	if c.direction == flow.Inbound && peer != nil && nodes.acceptedLost(now, peer) {
		return true
	}

	dialed, _ := sock.Bare(server).(*link.Conn) // it may lead to an external host
	if c.direction == flow.Outbound && peer != nil && server != nil {
		dialed = peer.Dialed()
	}

	// The sweep has already checked the dialed links that are due.
	return dialed != nil && dialed.Liveness.Silent() && nodes.dialedLost(now, dialed)
}

// messageInTransit reports whether a session may be carrying a one-way message: its client has closed without a response, or the
// destination has yet to get any data. A reset would free no client, so it waits as long as a held session does.
func (c *connection) messageInTransit(now time.Time) bool {
	silence, _ := c.lastWrite(now)
	if !c.usage.Open.Load() || c.usage.Received.Load() > 0 || silence >= delivery.Patience {
		return false
	}

	if c.direction == flow.Inbound {
		return c.usage.Sent.Load() == 0
	}

	return c.usage.ClientEnded.Load()
}

// nodeStates looks up which remote nodes a plan considers stale or removed. It builds its index on first use.
type nodeStates struct {
	config   *proxy.Config
	clusters map[string]bool
	up       map[string]bool // by node; false if it is stale
	listed   map[nodeAddress]bool
}

// nodeAddress is where a node accepts links. The address of a standby node is unknown, and empty.
type nodeAddress struct{ node, address string }

func (n *nodeStates) acceptedLost(now time.Time, auth *link.Auth) bool {
	return auth.Liveness.Check(now) && auth.Liveness.Lost(now, n.acceptedPolicy(auth))
}

func (n *nodeStates) acceptedPolicy(auth *link.Auth) liveness.Policy {
	return liveness.Policy{
		Timeout:  n.config.Limits.UnreachableTimeout.Std(),
		NodeDown: slices.Contains(n.config.StaleCallers, auth.Proof().Key),
	}
}

func (n *nodeStates) dialedLost(now time.Time, d *link.Conn) bool {
	if !d.Liveness.Check(now) {
		return false
	}

	policy := n.dialedPolicy(d)
	policy.Address = d.RemoteAddr().String()

	return d.Liveness.Lost(now, policy)
}

// dialedPolicy leaves out Policy.Address, which only a silent link needs.
func (n *nodeStates) dialedPolicy(d *link.Conn) liveness.Policy {
	down, known := n.nextHopDown(d)

	return liveness.Policy{
		Timeout:     n.config.Limits.UnreachableTimeout.Std(),
		NodeDown:    down,
		NodeUnknown: !known,
		Datagrams:   d.Datagrams,
	}
}

// nextHopDown reports whether the node at the other end of a link's TCP connection is stale, removed or replaced.
func (n *nodeStates) nextHopDown(d *link.Conn) (down, known bool) {
	target := d.Endpoint
	if target == nil {
		return false, false
	}

	if d.ViaGateway {
		peer := n.config.Peer(target.Service.TrustDomain)
		return peer == nil || !slices.Contains(peer.Gateways, d.RemoteAddr().String()), true
	}

	if n.up == nil {
		n.buildIndex()
	}

	if up, ok := n.up[target.Node]; ok {
		sameHost := n.listed[nodeAddress{target.Node, target.Address}] || n.listed[nodeAddress{node: target.Node}]
		return !up || !sameHost, true
	}

	removed := n.clusters[target.Cluster] // without the cluster, the node's absence means nothing

	return removed, removed
}

func (n *nodeStates) buildIndex() {
	n.clusters, n.up = map[string]bool{}, map[string]bool{}
	n.listed = map[nodeAddress]bool{}

	for i := range n.config.Clusters {
		cluster := &n.config.Clusters[i]
		n.clusters[cluster.Name] = true

		for _, endpoint := range cluster.Endpoints {
			// A cluster for one selected instance has no tiers, so any cluster that calls the node stale prevails.
			up, seen := n.up[endpoint.Node]
			n.up[endpoint.Node] = endpoint.Tier == 0 && (up || !seen)
			n.listed[nodeAddress{endpoint.Node, endpoint.Address}] = true
		}

		for _, node := range cluster.StandbyNodes {
			n.up[node] = true
			n.listed[nodeAddress{node: node}] = true
		}
	}
}

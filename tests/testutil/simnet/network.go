// Package simnet is an in-memory TCP network for tests that run under testing/synctest.
//
// A goroutine that waits for a real socket stops synctest's clock, and one that waits for these connections doesn't. The network has
// latency, partitions and hosts that lose power. It has no bandwidth limit, so writes never block.
package simnet

import (
	"net/netip"
	"sync"
	"time"
)

// defaultLatency is the one-way delay on a LAN. Without any delay, a whole exchange would happen at a single instant of the fake clock.
const defaultLatency = 250 * time.Microsecond

// Network connects hosts. Create it inside the synctest bubble that uses it. It is safe for concurrent use.
type Network struct {
	// mu also guards the network's hosts, listeners and connections.
	mu      sync.Mutex
	latency time.Duration
	hosts   map[netip.Addr]*Host
	blocked map[route]bool
	conns   map[*conn]struct{}
}

type route struct{ from, to *Host }

// New returns a network without hosts.
func New() *Network {
	return &Network{
		latency: defaultLatency,
		hosts:   map[netip.Addr]*Host{},
		blocked: map[route]bool{},
		conns:   map[*conn]struct{}{},
	}
}

// Host returns the host with an IP address, and creates it on first use. It panics if ip is invalid.
func (n *Network) Host(ip string) *Host {
	n.mu.Lock()
	defer n.mu.Unlock()

	address := netip.MustParseAddr(ip)
	if n.hosts[address] == nil {
		n.hosts[address] = &Host{network: n, ip: address, listeners: map[string]*Listener{}}
	}

	return n.hosts[address]
}

// SetLatency sets the one-way delay between any two hosts.
func (n *Network) SetLatency(latency time.Duration) {
	n.mu.Lock()
	defer n.mu.Unlock()

	n.latency = latency
}

// Partition silently drops all packets between a host and the others, until Heal. As with TCP, a connection that doesn't time out in the
// meantime loses no data.
func (n *Network) Partition(host *Host, others ...*Host) {
	n.mu.Lock()
	defer n.mu.Unlock()

	for _, other := range others {
		n.blocked[route{host, other}] = true
		n.blocked[route{other, host}] = true
	}

	n.routesChanged()
}

// Heal ends all partitions.
func (n *Network) Heal() {
	n.mu.Lock()
	defer n.mu.Unlock()

	clear(n.blocked)
	n.routesChanged()
}

func (n *Network) routesChanged() {
	for c := range n.conns {
		c.routeChanged()
	}
}

func (n *Network) reachable(from, to *Host) bool {
	if to == nil || from.off || to.off {
		return false
	}

	return from == to || !n.blocked[route{from, to}]
}

func (n *Network) delay(from, to *Host) time.Duration {
	if from == to {
		return 0
	}

	return n.latency
}

package ingress

import (
	"cmp"
	"hash/maphash"
	"net/netip"
	"sync"
	"time"

	"github.com/meshd/meshd/catalog/gateway"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy/sock"
)

func withDefaults(l gateway.PerClient) gateway.PerClient {
	l.Connections, l.Concurrent = cmp.Or(l.Connections, 256), cmp.Or(l.Concurrent, 256)
	l.NewConnections = cmp.Or(l.NewConnections, traffic.Rate{Count: 100, Period: 2 * time.Second})
	return l
}

// A clientKey is an IPv4 address or a /64 of IPv6, which is what one subscriber gets. It is hashed with a secret, so that clients can't
// choose whose place in a table they take.
type clientKey uint64

var seed = maphash.MakeSeed()

func keyOf(a netip.Addr) clientKey {
	b := a.As16()
	if a.Is6() {
		clear(b[8:])
	}
	return clientKey(maphash.Bytes(seed, b[:]))
}

// counts has what each client holds. It has no entry for one that holds nothing.
type counts [64]struct {
	mu sync.Mutex
	of map[clientKey]int
}

func (c *counts) take(key clientKey, limit int) bool {
	shard := &c[key%clientKey(len(c))]
	shard.mu.Lock()
	defer shard.mu.Unlock()
	if shard.of == nil {
		shard.of = map[clientKey]int{}
	}
	n := shard.of[key]
	if n < limit {
		shard.of[key] = n + 1
	}
	return n < limit
}

func (c *counts) give(key clientKey) {
	shard := &c[key%clientKey(len(c))]
	shard.mu.Lock()
	defer shard.mu.Unlock()
	if n := shard.of[key]; n > 1 {
		shard.of[key] = n - 1
	} else {
		delete(shard.of, key)
	}
}

// An allowance is one rate of one client.
type allowance struct {
	client clientKey
	of     string
	rate   traffic.Rate
}

// rates knows for each allowance when it is whole again (the generic cell rate algorithm). It is a set-associative cache of 1 MiB.
type rates [8192]struct {
	mu    sync.Mutex
	slots [8]rateSlot
}

type rateSlot struct {
	key   uint64
	whole time.Duration // in sock.Nanotime
}

// A spending says when an event counts against an allowance.
type spending uint8

const (
	ifAllowed spending = iota
	never
	always
)

// spend returns how long the client has to wait until one more event is allowed, 0 if it is now.
func (r *rates) spend(a allowance, when spending) time.Duration {
	if a.rate.Count == 0 {
		return 0
	}
	key := maphash.Comparable(seed, a)
	set := &r[key%uint64(len(r))]
	set.mu.Lock()
	defer set.mu.Unlock()
	now := time.Duration(sock.Nanotime())
	slot, whole := &set.slots[0], now
	for i := range set.slots {
		if s := &set.slots[i]; s.key == key {
			slot, whole = s, max(s.whole, now)
			break
		} else if s.whole < slot.whole { // who has used least is forgotten, so a crowd frees nobody who is limited
			slot = s
		}
	}
	whole += a.rate.Period / time.Duration(a.rate.Count)
	wait := max(0, whole-now-a.rate.Period)
	if when == always || when == ifAllowed && wait == 0 {
		*slot = rateSlot{key, whole}
	}
	return wait
}

// A Peer is the other end of a connection, or whom PROXY protocol names for it.
type Peer struct {
	Address netip.AddrPort

	key     clientKey
	text    []byte
	counted *counts
}

// NewPeer returns the peer with an address that is unmapped and has no zone.
func NewPeer(address netip.AddrPort) Peer {
	return Peer{Address: address, key: keyOf(address.Addr()), text: address.Addr().AppendTo(nil)}
}

// limits reports whether the connections of a peer are those of one client that has limits.
func (l *Listener) limits(p *Peer) bool {
	a := p.Address.Addr()
	return !l.trusted.Has(a) && !l.gateway.exempt.Has(a)
}

// Connect counts a connection until Disconnect, or returns why the peer may not have it.
func (l *Listener) Connect(p *Peer) Cause {
	switch g := l.gateway; {
	case !l.limits(p):
	case g.rates.spend(p.penalties(), never) > 0, g.rates.spend(g.abandoned(p), never) > 0,
		g.rates.spend(allowance{p.key, "connections", g.limits.NewConnections}, ifAllowed) > 0, !g.connections.take(p.key, g.limits.Connections):
		return Connections
	default:
		p.counted = &g.connections
	}
	return ""
}

// Disconnect ends the connection, whether or not it was counted.
func (p *Peer) Disconnect() {
	if p.counted != nil {
		p.counted.give(p.key)
	}
}

// Floods counts a refusal, and reports whether the peer goes on in spite of many. A quick answer would only bring its next try.
func (l *Listener) Floods(p *Peer) bool {
	return l.limits(p) && l.gateway.rates.spend(allowance{p.key, "refusals", traffic.Rate{Count: 100, Period: time.Second}}, ifAllowed) > 0
}

func (p *Peer) penalties() allowance {
	return allowance{p.key, "penalties", traffic.Rate{Count: 3, Period: 15 * time.Second}}
}

// Penalize notes that the peer has abused a connection. After a few of those, it has to wait for each new one.
func (l *Listener) Penalize(p *Peer) { l.gateway.rates.spend(p.penalties(), ifAllowed) }

// abandoned has the rate of new connections, with ten times their burst: a browser gives up many requests at once.
func (g *Gateway) abandoned(p *Peer) allowance {
	of := g.limits.NewConnections
	return allowance{p.key, "abandoned", traffic.Rate{Count: 10 * of.Count, Period: 10 * of.Period}}
}

// Abandon notes that the peer has left a request that was forwarded. That can cost a handshake within the mesh, and one connection of
// HTTP/2 can leave a hundred.
func (l *Listener) Abandon(p *Peer) {
	if l.limits(p) {
		l.gateway.rates.spend(l.gateway.abandoned(p), always)
	}
}

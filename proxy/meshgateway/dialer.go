package meshgateway

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"syscall"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/proxy/tlsrecord"
)

const (
	// minSpare and maxSpare bound the idle links for each direction between two gateways.
	minSpare = 4
	maxSpare = 128
	// shrinkAfter is how long there must have been no shortage of links before the spare ones are halved.
	shrinkAfter = 30 * time.Second
	// The bounds of the exponential backoff after a failure.
	firstPause = 100 * time.Millisecond
	maxPause   = time.Second
)

// dialer maintains idle links to one address, for connections in both directions. Gateway.mu guards it.
type dialer struct {
	address      string
	ours, theirs linkPool
	dialing      int
	down         bool // one attempt at a time, or one per pingInterval while they hang
	refused      bool // whether the latest attempt found the port closed
	pause        time.Duration
	notBefore    time.Time

	lastAttempt, lastSuccess time.Time
	heard                    time.Time // when one of its links was last pinged or used
}

// linkPool counts the links of one direction that are idle, or being dialed.
type linkPool struct {
	spare, wanted int
	short         time.Time // when connections last had to wait
}

func (s *linkPool) demand(waiting int) {
	if waiting > 0 {
		s.wanted, s.short = min(max(s.wanted+1, waiting), maxSpare), time.Now()
	}
}

func (l *link) linkPool() *linkPool {
	if l.opens {
		return &l.dialer.ours
	}
	return &l.dialer.theirs
}

// uncount removes the link from the spare count, so that it gets replaced. mu must be held.
func (l *link) uncount() {
	if l.counted {
		l.counted = false
		l.linkPool().spare--
		l.gateway.wake()
	}
}

// refill dials any missing links. mu must be held.
func (g *Gateway) refill(ctx context.Context, p *peer, d *dialer, now time.Time) {
	if p.closed || now.Before(d.notBefore) {
		return
	}
	for _, s := range []*linkPool{&d.ours, &d.theirs} {
		if now.Sub(s.short) > shrinkAfter {
			s.wanted, s.short = max(s.wanted/2, minSpare), now
		}
		for ; s.spare < s.wanted && (!d.down || d.dialing == 0 || now.Sub(d.lastAttempt) >= pingInterval); s.spare++ {
			d.lastAttempt = now
			d.dialing++
			l := &link{gateway: g, peer: p, dialer: d, opens: s == &d.ours, counted: true}
			g.tasks.Go(func() { l.dial(ctx) })
		}
	}
}

// dial establishes a link and runs it.
func (l *link) dial(ctx context.Context) {
	g, d := l.gateway, l.dialer
	g.metrics.dials.WithLabelValues(l.peer.name).Inc()
	start := time.Now()
	cs, err := l.connect(ctx)
	timedOut := isTimeout(err)
	if l.socket != nil {
		defer func() { _ = l.socket.Close() }()
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	d.refused = errors.Is(err, syscall.ECONNREFUSED)
	if d.dialing--; err == nil {
		if d.down && d.dialing > 0 { // the attempts that still hang count as spare links, so ask for more
			d.ours.demand(d.ours.spare + minSpare)
			d.theirs.demand(d.theirs.spare + minSpare)
		}

		d.down, d.lastSuccess, l.peer.failure = false, time.Now(), ""
		g.wake()
		g.mu.Unlock()
		err = l.run(ctx, cs)
		g.mu.Lock()
	}
	if l.uncount(); err == nil || timedOut && d.lastSuccess.After(start) {
		return
	}
	if op, ok := errors.AsType[*net.OpError](err); ok {
		err = op.Err // omit the local port, which differs each time
	}
	d.down, l.peer.failure = true, fmt.Sprintf("%s: %.200s", d.address, err)

	// Links that fail together count as one failure. A timeout has been a pause already, and calls fail until the next success.
	if now := time.Now(); now.After(d.notBefore) && !timedOut {
		d.backOff(now)
	}
}

// backOff delays the next attempt. The delay grows only once the address has gone silent, because a load balancer keeps sending some
// attempts to a closed port until its health check fails, which can take minutes.
func (d *dialer) backOff(now time.Time) {
	if now.Sub(d.heard) <= linkTimeout {
		d.pause = 0
	}

	d.pause = retry.Double(d.pause, firstPause, maxPause)
	d.notBefore = now.Add(retry.EqualJitter(d.pause))
}

func (l *link) connect(ctx context.Context) (cs tls.ConnectionState, err error) {
	ctx, cancel := context.WithTimeout(ctx, 2*linkTimeout)
	defer cancel()
	conn, err := l.gateway.far.TCP(ctx, l.dialer.address)
	if err != nil {
		return cs, err
	}
	plan := l.gateway.plan.Load()
	l.socket = conn
	l.conn, cs, err = tlsrecord.Client(ctx, l.socket, ca.ClientConfig(ca.ClientOptions{
		Leaf:   func() (*tls.Certificate, error) { return plan.leaf(l.peer.own) },
		Bundle: func() ca.Bundle { return plan.bundle },
		Accept: ca.Expect(l.peer.theirs), ALPN: []string{alpnLink},
	}))
	if err != nil {
		return cs, err
	}
	hello, err := ask(l.conn, message{Node: l.peer.node, Opens: l.opens}, linkTimeout)
	l.node = hello.Node
	return cs, err
}

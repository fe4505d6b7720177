package dataplane

import (
	"cmp"
	"context"
	"log/slog"
	"time"

	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/internal/share"
	"github.com/meshd/meshd/proxy/multiplex"
	"github.com/meshd/meshd/proxy/sock"
)

// multiplexedLink is an inbound link that carries many HTTP/1.1 connections or TCP sessions at once. Every channel
// is a connection in the table, so policy changes treat it like any other. The link itself only has to stay authenticated.
type multiplexedLink struct {
	*inboundLink
	channels *multiplex.Link
	maxAge   time.Duration // 0 means no limit
}

// serveMultiplexedLink serves a multiplexed link until it closes, and then calls done. A drain therefore waits until the last response has
// been written.
func (p *Plane) serveMultiplexedLink(ctx context.Context, inbound *inboundLink, done func()) {
	defer done()
	l := &multiplexedLink{inboundLink: inbound}
	if in := p.plan.current().inbounds[l.name]; in != nil {
		l.maxAge = jitter(cmp.Or(in.traffic.MaxConnectionAge, traffic.Defaults().MaxConnectionAge).Std())
	}

	l.channels = l.auth.Demultiplex(l.socket, func(c *multiplex.Channel) {
		p.tasks.Go(func() {
			growStack(false)
			p.serveChannel(ctx, l, c)
		})
	})

	// Its channels are charged, so the link must not also take a session's place.
	permitOf(ctx).SetYielded(p.listeners.halfEmpty(l.listener))

	p.conns.multiplexedLinks.Add(l) // first, so that a concurrent drain either finds the link, or is seen below
	defer p.conns.multiplexedLinks.Remove(l)
	if p.shutdown.draining.Load() {
		l.channels.Drain()
	}
	stop := context.AfterFunc(ctx, func() {
		l.auth.AnnounceCut(string(ReasonDraining)) // the channels' own reasons may still be queued
		sock.Reset(l.socket)
	})
	defer stop()
	if err := l.channels.Run(); err != nil {
		p.log.LogAttrs(ctx, slog.LevelDebug, "multiplexed link failed", slog.String("source", l.source.String()), slog.Any("error", err))
	}
}

// serveChannel admits a channel like a new connection, and starts serving it. Refusing one is always safe, because the caller sends no
// data on it until it is accepted.
func (p *Plane) serveChannel(ctx context.Context, l *multiplexedLink, c *multiplex.Channel) {
	now, s := time.Now(), p.plan.current()
	var permit *share.Permit
	if l.accepts(now, s, c.Purpose()) && p.listeners.halfEmpty(l.listener) {
		permit = p.listeners.readmit(ctx, l.inboundLink)
	}
	if permit == nil {
		sock.Reset(c)
		l.channels.Drain()
		return
	}

	done := func() { p.listeners.release(permit) }
	if c.Purpose().Session && !c.Accept() { // an HTTP server accepts with its first read
		sock.Reset(c)
		done()
		return
	}

	entry := l.newConnection(&p.conns, permit, l.auth.ChannelStream(c))
	entry.origin.Relayed, entry.origin.Dialed = c.Purpose().Client, c.Purpose().Dialed
	entry.tentative = c.Purpose().Tentative && c.Purpose().Receipt

	if ticket := c.Purpose().Ticket; ticket != 0 {
		reservationHandler{p}.serve(ctx, entry, s, ticket)
		done()

		return
	}

	p.serveInbound(ctx, entry, s, l.socket, channelProtocol(c.Purpose()), done)
}

// channelProtocol returns the ALPN protocol of the connection that a channel replaces.
func channelProtocol(purpose multiplex.Purpose) string {
	switch {
	case !purpose.Session:
		return link.HTTP1
	case purpose.Receipt:
		return link.TCPReceipt
	default:
		return link.TCP
	}
}

// accepts reports whether the link may get a new channel under s.
func (l *multiplexedLink) accepts(now time.Time, s *snapshot, purpose multiplex.Purpose) bool {
	if !l.wanted(now, s) {
		return false
	}

	if purpose.Session && purpose.Ticket == 0 && !s.inbounds[l.name].multiplexing().Sessions {
		return false
	}

	return s.reviewProof(l.auth.Proof(), now, l.auth.TrustEpoch != s.trustEpoch, link.Verdicts{}) == ""
}

// wanted reports whether the link should get new channels under s. It doesn't check revocations or roots.
func (l *multiplexedLink) wanted(now time.Time, s *snapshot) bool {
	in, proof := s.inbounds[l.name], l.auth.Proof()
	return in != nil && !in.NoMultiplex && in.leaf != nil && in.Service == proof.OwnID() && in.policy.MayAllow(l.source) &&
		!proof.Expired(now.Add(drainMargin)) && (l.maxAge == 0 || now.Sub(l.auth.Opened) < l.maxAge)
}

// reviewMultiplexedLinks resets the links whose certificates are no longer valid, and drains those that shouldn't get new channels. Call
// it after their channels have been reviewed, so that each of those is closed with its own reason.
func (t *connTable) reviewMultiplexedLinks(now time.Time, s *snapshot, rootsChanged bool, known link.Verdicts) {
	for _, l := range t.multiplexedLinks.All() {
		if reason := l.review(now, s, rootsChanged, known); reason != "" {
			l.auth.AnnounceCut(string(reason))
			sock.Reset(l.socket)
		} else if !l.wanted(now, s) {
			l.channels.Drain()
		}
	}
}

// review returns the reason to reset the link, or "".
func (l *multiplexedLink) review(now time.Time, s *snapshot, rootsChanged bool, known link.Verdicts) Reason {
	switch proof := l.auth.Proof(); {
	case proof.Expired(now.Add(-expiryGrace)): // for busy sessions; each channel is closed by its own rule
		return ReasonExpired
	default:
		return s.reviewProof(proof, now, rootsChanged, known)
	}
}

// drainMultiplexedLinks asks the callers to move their requests to other connections.
func (t *connTable) drainMultiplexedLinks() {
	for _, l := range t.multiplexedLinks.All() {
		l.channels.Drain()
	}
}

// halfEmpty reports whether a listener is below half of its connection limit. Callers keep their idle connections while they use
// channels, so channels must leave room for the connections that requests depend on.
func (ls *listeners) halfEmpty(name string) bool {
	ls.mu.RLock()
	defer ls.mu.RUnlock()
	l := ls.byName[name]
	return l != nil && 2*l.permits.Open.Load() < int64(ls.plan.current().limits.Connections)
}

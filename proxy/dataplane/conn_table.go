package dataplane

import (
	"context"
	"slices"
	"time"

	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/internal/dormancy"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/internal/syncset"
	"github.com/meshd/meshd/proxy/sock"
)

// connTable tracks every open connection, so that a plan change or a sweep can review it. A connection must be entered before its
// policy is checked: a plan that is applied in between then either decides about it, or finds it here.
type connTable struct {
	telemetry *telemetry

	live     dormancy.Table[*connection] // accepted connections, and UDP links
	dialed   link.Registry               // to other proxies, including pooled connections
	external link.Registry               // to hosts outside the mesh

	idleLinks        syncset.Ordered[*inboundLink] // accepted TCP links that are between sessions
	multiplexedLinks syncset.Set[*multiplexedLink] // accepted links whose channels are in live

	schedule       sweepSchedule // Plane.mu guards it
	shutdownWindow closeWindow   // set by Plane.CloseBy; Plane.mu guards it
	ingressWindow  closeWindow   // set by CloseIngressBy; Plane.mu guards it
	shutdownCuts   cutCount
}

// newConnection returns a connection that is not in the table yet.
func (t *connTable) newConnection(direction flow.Direction) *connection {
	c := &connection{telemetry: t.telemetry, connIdentity: connIdentity{direction: direction, started: time.Now()}}
	c.decision.Rule = -1
	return c
}

// enter puts a connection in the table. From then on, a change of plan finds it.
func (t *connTable) enter(c *connection) {
	t.live.Add(&c.dormancy.entry, c)
	t.telemetry.metrics.Open[c.direction].Inc()
}

func (t *connTable) leave(c *connection) {
	t.live.Remove(&c.dormancy.entry)
	t.telemetry.metrics.Open[c.direction].Dec()
}

// review checks every live connection under a snapshot, and returns how many connections and streams it cut.
func (t *connTable) review(ctx context.Context, now time.Time, s *snapshot, rootsChanged bool) int {
	cut := 0
	known := link.Verdicts{}
	for _, c := range t.live.All() {
		cut += t.reviewConnection(ctx, c, now, s, rootsChanged, known)
	}
	for _, d := range t.dialed.All() {
		s.reviewDialed(d, now, rootsChanged, known)
	}
	t.reviewMultiplexedLinks(now, s, rootsChanged, known)
	t.reviewIdleLinks(now, s)
	t.schedule = sweepSchedule{} // the snapshot may have new deadlines and certificates
	return cut
}

// reviewConnection is review for one connection. known may be nil unless rootsChanged is set.
func (t *connTable) reviewConnection(
	ctx context.Context, c *connection, now time.Time, s *snapshot, rootsChanged bool, known link.Verdicts,
) int {
	reason, cut := c.review(now, s)
	if reason == "" && (rootsChanged || len(s.config.Bundle.Revoked()) > 0) {
		reason = s.reviewProof(c.auth().Proof(), now, rootsChanged, known)
	}
	if reason == "" {
		t.scheduleClose(ctx, c, now, s)
	} else if c.abort(ctx, reason) {
		cut++
	}
	return cut
}

// reviewIdleLinks closes the idle inbound links that can't be reused, and reports whether any must first finish sending.
func (t *connTable) reviewIdleLinks(now time.Time, s *snapshot) (unfinished bool) {
	t.closeIdleLinks(func(l *inboundLink) bool {
		if l.reusable(now, s) {
			return true
		}

		sending := l.sending()
		unfinished = unfinished || sending

		return sending
	})

	return unfinished
}

// reviewDialed resets a connection to another proxy that is no longer trusted. Idle TCP sessions are closed earlier; see
// connection.review. Certificates are renewed or pools replaced before expiry, so a connection still open long afterward is stuck.
func (s *snapshot) reviewDialed(d *link.Conn, now time.Time, rootsChanged bool, known link.Verdicts) {
	proof := d.Auth.Proof()
	if proof.Expired(now.Add(-expiryGrace)) {
		d.Cut(string(ReasonExpired))
	} else if reason := s.reviewProof(proof, now, rootsChanged, known); reason != "" {
		d.Cut(string(reason))
	}
}

// abortAll closes all connections at shutdown, and returns their number.
func (t *connTable) abortAll(ctx context.Context) (cut int) {
	for _, c := range t.live.All() {
		if c.abort(ctx, ReasonDraining) {
			cut++
		}
	}
	return cut
}

func (t *connTable) closeDialed() {
	for _, d := range slices.Concat(t.dialed.All(), t.external.All()) {
		if d.Auth != nil && d.Auth.Multiplexed { // the channels' own reasons may still be queued
			d.Auth.AnnounceCut(string(ReasonDraining))
		}
		sock.Reset(d)
	}
}

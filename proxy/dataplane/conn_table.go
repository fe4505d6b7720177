package dataplane

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/sock"
)

// connTable tracks every open connection, so that a plan change or a sweep can review it. A connection must be entered before its
// policy is checked: a plan that is applied in between then either decides about it, or finds it here.
type connTable struct {
	telemetry *telemetry

	live     set[*connection] // accepted connections, and UDP links
	dialed   link.Registry    // to other proxies, including pooled connections
	external link.Registry    // to hosts outside the mesh

	idleLinks        set[*inboundLink]     // accepted TCP links that are between sessions
	multiplexedLinks set[*multiplexedLink] // accepted links whose channels are in live

	shutdownWindow closeWindow // set by Plane.CloseBy; Plane.mu guards it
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
	t.live.add(c)
	t.telemetry.metrics.Open[c.direction].Inc()
}

func (t *connTable) leave(c *connection) {
	t.live.remove(c)
	t.telemetry.metrics.Open[c.direction].Dec()
}

// review checks every live connection under a snapshot, and returns how many connections and streams it cut.
func (t *connTable) review(ctx context.Context, now time.Time, s *snapshot, rootsChanged bool) int {
	cut := 0
	known := link.Verdicts{}
	for _, c := range t.live.all() {
		reason, streams := c.review(now, s)
		cut += streams
		if reason == "" && (rootsChanged || len(s.config.Bundle.Revoked()) > 0) {
			reason = s.reviewProof(c.auth().Proof(), now, rootsChanged, known)
		}
		if reason == "" {
			t.scheduleClose(ctx, c, now, s)
		} else if c.abort(ctx, reason) {
			cut++
		}
	}
	t.reviewDialed(now, s, rootsChanged, known)
	t.reviewMultiplexedLinks(now, s, rootsChanged, known)
	t.closeIdleLinks(func(l *inboundLink) bool { return l.reusable(now, s) || l.sending() })
	return cut
}

// reviewDialed resets connections to other proxies that are no longer trusted. Idle TCP sessions are closed earlier; see
// connection.review. Certificates are renewed or pools replaced before expiry, so a connection still open long afterward is stuck.
func (t *connTable) reviewDialed(now time.Time, s *snapshot, rootsChanged bool, known link.Verdicts) {
	for _, d := range t.dialed.All() {
		proof := d.Auth.Proof()
		if proof.Expired(now.Add(-expiryGrace)) {
			d.Cut(string(ReasonExpired))
		} else if reason := s.reviewProof(proof, now, rootsChanged, known); reason != "" {
			d.Cut(string(reason))
		}
	}
}

// abortAll closes all connections at shutdown, and returns their number.
func (t *connTable) abortAll(ctx context.Context) (cut int) {
	for _, c := range t.live.all() {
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

// set is a set of live connections. It is safe for concurrent use, and takes its lock when a connection starts and ends, not per
// request. The zero set is empty.
type set[T comparable] struct {
	mu    sync.Mutex
	items map[T]struct{}
}

func (s *set[T]) add(item T) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.items == nil {
		s.items = map[T]struct{}{}
	}
	s.items[item] = struct{}{}
}

// remove deletes item, and reports whether it was in the set. Of several concurrent calls, only one returns true.
func (s *set[T]) remove(item T) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	_, found := s.items[item]
	delete(s.items, item)
	return found
}

func (s *set[T]) has(item T) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	_, found := s.items[item]
	return found
}

func (s *set[T]) len() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.items)
}

// all returns a copy of what is in the set now.
func (s *set[T]) all() []T {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Collect(maps.Keys(s.items))
}

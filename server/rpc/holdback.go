package rpc

import (
	"context"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/state"
)

const (
	// maxHoldback is how long a route waits for the proxies of a new destination.
	maxHoldback = 10 * time.Second
	// holdbackPoll is how often the servers are asked about them meanwhile.
	holdbackPoll = 50 * time.Millisecond
)

// A holdback keeps callers on the old routes and policies, until the proxies of the services
// that the new ones add have caught up: the intention that admits the callers there may be
// as new as the route. It holds all of them, for one may name the subsets of another. Only due
// changes.
type holdback struct {
	old     *state.Snapshot
	changed map[catalog.Name]bool
	added   []catalog.Name
	// at is the position of the newest change that is held back.
	at    catalog.Position
	until time.Time
	// due says that it ends with the next revision.
	due atomic.Bool
}

// routed returns the snapshot whose routes and policies are in force. mu is held.
func (t *topics) routed() *state.Snapshot {
	if t.holdback != nil {
		return t.holdback.old
	}
	return t.snapshot
}

// touchTraffic applies the changes of routes and policies since from, or holds them back.
// mu is held.
func (t *topics) touchTraffic(from *state.Snapshot, changes []state.Change) {
	if h := t.holdback; h != nil && h.due.Load() && len(changes) > 0 {
		defer t.letGo(h)
	}
	changed := map[catalog.Name]bool{}
	for _, c := range changes {
		for _, keyOf := range []func(state.Change) (catalog.Name, bool){state.Routes.Key, state.ServicePolicies.Key, state.RouteStatuses.Key, state.Gateways.Key} {
			if name, ok := keyOf(c); ok {
				changed[name] = true
			}
		}
	}
	if len(changed) == 0 {
		return
	}
	h := &holdback{old: from, changed: changed, at: t.snapshot.Position(), until: time.Now().Add(maxHoldback)}
	if earlier := t.holdback; earlier != nil {
		h.old, h.until = earlier.old, earlier.until
		maps.Copy(changed, earlier.changed)
	}
	for name := range changed {
		h.added = append(h.added, t.gatewayAdds(h.old, name)...)
		if known := othersOf(h.old, name); t.endpoints[name] != nil {
			h.added = append(h.added, slices.DeleteFunc(othersOf(t.snapshot, name), func(n catalog.Name) bool { return slices.Contains(known, n) })...)
		}
	}
	if t.holdback = h; len(h.added) == 0 {
		t.letGo(h)
		return
	}
	select {
	case t.heldBack <- struct{}{}:
	default:
	}
}

// letGo applies what h holds back, unless a newer one has replaced it. mu is held.
func (t *topics) letGo(h *holdback) {
	if t.holdback != h {
		return
	}
	t.holdback = nil
	if len(h.added) > 0 {
		t.heldAfter, t.heldUntil = h.old.Position(), t.snapshot.Position()
	}
	for name := range h.changed {
		t.syncTraffic(name)
	}
	t.syncGateways()
}

// waitingNodes returns the nodes from which a change up to a position is held back, and the
// position with which the others have all of it.
func (t *topics) waitingNodes(at catalog.Position) (map[string]bool, catalog.Position) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	if at.After(t.heldAfter) && t.heldUntil.After(at) {
		at = t.heldUntil
	}
	if t.holdback == nil || !at.After(t.holdback.old.Position()) {
		return nil, at
	}
	nodes := map[string]bool{}
	for name := range t.holdback.changed {
		for _, set := range []*itemset{t.endpoints[name], t.gateways[name]} {
			if set == nil {
				continue
			}
			for sub := range set.subs {
				nodes[sub.stream.caller.node] = true
			}
		}
	}
	return nodes, at
}

// endHoldbacks lets routes go when their time has come, until ctx ends.
func (s *Server) endHoldbacks(ctx context.Context) error {
	t := s.topics
	var again <-chan time.Time
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-t.heldBack:
		case <-again:
		}
		t.mu.RLock()
		h := t.holdback
		t.mu.RUnlock()
		switch {
		case h == nil:
		case time.Now().Before(h.until) && !s.caughtUp(ctx, h):
			again = time.After(holdbackPoll)
		default:
			s.endHoldback(ctx, h)
		}
	}
}

// endHoldback lets go with a revision of its own. Callers may have acknowledged the route's
// revision without it, and a rollout could not tell when they have it.
func (s *Server) endHoldback(ctx context.Context, h *holdback) {
	if h.due.Swap(true) {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, fleetPatience)
	defer cancel()
	_, err := s.state.Update(ctx, func(tx *state.Tx) error { return state.HoldbackEnds.Put(tx, s.config.Server, h.at) })
	if err == nil {
		return
	}
	s.topics.mu.Lock() // the route must not depend on the store
	s.topics.letGo(h)
	s.topics.mu.Unlock()
	s.fleet.moved()
}

// caughtUp reports whether all connected proxies of the added services run the change.
func (s *Server) caughtUp(ctx context.Context, h *holdback) bool {
	all, unasked := s.askRollout(ctx, RolloutRequest{Position: h.at, Services: h.added, Inbound: true})
	return len(unasked) == 0 && !slices.ContainsFunc(all, func(r Rollout) bool { return r.Applied+r.Refused+r.Offline < r.Proxies })
}

package rpc

import (
	"context"
	"maps"
	"slices"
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

// A holdback keeps the callers of a service on its old route and policy, until the proxies
// of the services that the new ones add have caught up. The intention that admits the
// callers there may be as new as the route.
type holdback struct {
	old   *state.Snapshot
	added []catalog.Name
	// at is the position of the newest change that is held back.
	at    catalog.Position
	until time.Time
}

// routed returns the snapshot whose route and policy of a service are in force. mu is held.
func (t *topics) routed(name catalog.Name) *state.Snapshot {
	if h := t.holdbacks[name]; h != nil {
		return h.old
	}
	return t.snapshot
}

// touchTraffic applies a change since from, if it is about a service's traffic, or holds
// it back. mu is held.
func (t *topics) touchTraffic(from *state.Snapshot, c state.Change) {
	for _, keyOf := range []func(state.Change) (catalog.Name, bool){state.Routes.Key, state.ServicePolicies.Key, state.RouteStatuses.Key} {
		name, ok := keyOf(c)
		if !ok {
			continue
		}
		h := holdback{old: from, until: time.Now().Add(maxHoldback)}
		if earlier := t.holdbacks[name]; earlier != nil {
			h = *earlier
		}
		known := othersOf(h.old, name)
		h.added = slices.DeleteFunc(othersOf(t.snapshot, name), func(n catalog.Name) bool { return slices.Contains(known, n) })
		if h.at = t.snapshot.Position(); len(h.added) == 0 || t.endpoints[name] == nil {
			delete(t.holdbacks, name)
			t.syncTraffic(name)
			return
		}
		t.holdbacks[name] = &h
		select {
		case t.heldBack <- struct{}{}:
		default:
		}
	}
}

// waitingNodes returns the nodes from which a change up to a position is held back.
func (t *topics) waitingNodes(at catalog.Position) map[string]bool {
	t.mu.RLock()
	defer t.mu.RUnlock()
	nodes := map[string]bool{}
	for name, h := range t.holdbacks {
		if set := t.endpoints[name]; set != nil && at.After(h.old.Position()) {
			for sub := range set.subs {
				nodes[sub.stream.caller.node] = true
			}
		}
	}
	return nodes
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
		all := maps.Clone(t.holdbacks)
		t.mu.RUnlock()
		for name, h := range all {
			if time.Now().Before(h.until) && !s.caughtUp(ctx, h) {
				again = time.After(holdbackPoll)
				continue
			}
			t.mu.Lock()
			if t.holdbacks[name] == h {
				delete(t.holdbacks, name)
				t.syncTraffic(name)
			}
			t.mu.Unlock()
			s.fleet.moved()
		}
	}
}

// caughtUp reports whether all connected proxies of the added services run the change.
func (s *Server) caughtUp(ctx context.Context, h *holdback) bool {
	all, unasked := s.askRollout(ctx, RolloutRequest{Position: h.at, Services: h.added, Inbound: true})
	return len(unasked) == 0 && !slices.ContainsFunc(all, func(r Rollout) bool { return r.Applied+r.Refused+r.Offline < r.Proxies })
}

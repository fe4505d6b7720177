package datacenter

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/meshd/meshd/intentions"
)

// An Edit writes or deletes an intention for the peer's callers.
type Edit struct {
	Key intentions.Key
	// Intention is nil for a deletion.
	Intention *intentions.Intention
	// From is the local intention that was copied, or zero.
	From intentions.Key
}

// Align returns the edits that give the peer's callers the local decisions, for every call that scope covers. They must be applied
// atomically, because a copied wildcard can depend on a copied restriction. It fails if no single intention can express a local decision.
func Align(in Input, scope intentions.Key) ([]Edit, error) {
	a := aligner{comparison: newComparison(in), scope: pairOf(scope), edits: map[intentions.Key]Edit{}}

	for _, m := range a.moments() {
		// An edit affects only narrower pairs, so this ends after a few rounds.
		for pending := a.pending(m); len(pending) > 0; pending = a.pending(m) {
			for _, p := range pending {
				if err := a.align(p, m.at); err != nil {
					return nil, err
				}
			}
		}
	}

	return slices.SortedFunc(maps.Values(a.edits), func(x, y Edit) int { return widestFirst(pairOf(x.Key), pairOf(y.Key)) }), nil
}

// An aligner edits the remote side of a comparison.
type aligner struct {
	*comparison
	scope pair
	edits map[intentions.Key]Edit
}

// pending returns the parts of the differences that are in scope, widest first.
func (a *aligner) pending(m moment) (all []pair) {
	for _, p := range a.differing(m) {
		p = p.intersect(a.scope)
		if covers(a.scope.source, p.source) && covers(a.scope.destination, p.destination) && a.differs(p, m.at) {
			all = append(all, p)
		}
	}
	slices.SortFunc(all, widestFirst)

	return all
}

// align removes the remote intention for p, and copies the local decision unless that is enough.
func (a *aligner) align(p pair, at time.Time) error {
	local := a.local(p, at)
	aligned := func() bool { return a.remote(p, at).terms == local.terms }

	if aligned() {
		return nil
	}

	key := a.Peer.key(p)
	if len(local.by) > 1 {
		return fmt.Errorf("cannot align %s, because the local caller must satisfy both %s and %s", key, local.by[0].key, local.by[1].key)
	}

	a.remove(key)
	if a.Peer.TrustDomain != "" {
		bySPIFFEID := key
		bySPIFFEID.SourceTrustDomain = a.Peer.TrustDomain
		a.remove(bySPIFFEID)
	}

	// A local allow for this very pair is always copied, so that both sides keep the same structure. A deny extends without a copy.
	hasOwn := local.outcome() != Denied && local.scope == p
	if !hasOwn && aligned() {
		return nil
	}

	edit := Edit{Key: key}
	copied := intentions.Intention{Action: intentions.Deny}

	if len(local.by) > 0 {
		edit.From = local.by[0].key
		copied, _ = a.Intentions[edit.From].Enforced()
	}

	copied.Source, copied.Destination = key.SourceString(), key.DestinationString()
	edit.Intention = &copied
	a.edits[key] = edit
	a.set(key, &copied)

	if !aligned() {
		return fmt.Errorf("cannot align %s, because a local deny takes precedence over it", key)
	}

	return nil
}

func (a *aligner) remove(key intentions.Key) {
	a.set(key, nil)
	delete(a.edits, key)

	if stored, ok := a.Intentions[key]; ok && stored.Mode != intentions.ModeObserve {
		a.edits[key] = Edit{Key: key}
	}
}

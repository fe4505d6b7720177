package peering

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"maps"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/server/state"
)

// A transaction holds up to batchKeys services, and takes no more after batchBytes, so that a service of size maxService still fits.
const (
	batchKeys  = 56
	batchBytes = 64 << 10
)

// A storer writes what a stream receives to the store, within the peer's write budget.
type storer struct {
	*stream
	synced bool // a whole catalog has been stored
	pong   pongReport
}

// run stores the backlog until a write fails, or the backlog is closed and empty. It returns why the stream ends.
func (s *storer) run(ctx context.Context, pending *backlog) error {
	for {
		work := pending.take()
		if errors.Is(work.ended, errRemoved) {
			return cmp.Or(s.end(ctx), work.ended)
		}

		switch err := s.store(ctx, work); {
		case errors.Is(err, errReplaced):
			retry.Sleep(ctx, dialTimeout) // give the sender time to announce a removal
			return err
		case err != nil:
			s.wire.refuse(err)
			return err
		case work.ended != nil:
			return work.ended
		}
	}
}

func (s *storer) store(ctx context.Context, work unstored) error {
	// The site goes first, because no service of a peer that it disqualifies may be stored.
	if work.site != nil {
		if err := s.storeSite(ctx, *work.site); err != nil {
			return err
		}
	}

	if work.services != nil {
		if err := s.storeServices(ctx, work.services); err != nil {
			return err
		}
		s.synced = true
	}

	if work.pong != nil {
		s.pong = *work.pong
	}

	return s.note(ctx)
}

func (s *storer) end(ctx context.Context) error {
	err := s.update(ctx, 1, func(tx *state.Tx) error {
		Unpair(tx, s.peer)
		return state.Pairings.Put(tx, s.peer, state.Pairing{Ended: time.Now().UTC()})
	})
	if err == nil {
		s.audit(s.wire, s.peer, "trust domain "+s.domain+" ended the peering")
	}

	return err
}

func (s *storer) storeSite(ctx context.Context, site state.Site) error {
	return s.update(ctx, siteTokens, func(tx *state.Tx) error {
		rec, _ := state.Pairings.Get(tx, s.peer)
		rec.Value.Site = site

		return cmp.Or(s.checkSite(tx, s.peer, site), state.Pairings.Put(tx, s.peer, rec.Value))
	})
}

func (s *storer) storeServices(ctx context.Context, batch *serviceBatch) error {
	if !s.fits(batch) {
		return errTooMuch
	}

	// Deletions go first, so that the limits hold at every step.
	bySize := func(a, b catalog.Name) int { return cmp.Compare(len(batch.values[a]), len(batch.values[b])) }
	names := slices.SortedFunc(maps.Keys(batch.values), bySize)

	for last := false; !last; {
		n, size := 0, 0
		for ; n < min(len(names), batchKeys) && size < batchBytes; n++ {
			size += len(batch.values[names[n]])
		}

		last = n == len(names)
		write := func(tx *state.Tx) error { return s.putServices(tx, batch, names[:n], last) }

		if err := s.update(ctx, 1+size/tokenBytes, write); err != nil {
			return err
		}

		names = names[n:]
	}

	if batch.invalid != nil {
		s.cfg.Log.WarnContext(ctx, "ignoring an invalid service from a peer mesh",
			slog.String("peer", s.peer), slog.String("error", describe(batch.invalid)))
	}

	return nil
}

func (s *storer) fits(batch *serviceBatch) bool {
	count, size := 0, batch.bytes
	for _, value := range batch.values {
		count += min(len(value), 1)
	}

	for key, rec := range s.cfg.State.Snapshot().ImportsOf(s.peer) {
		if _, replaced := batch.values[key.Service]; !replaced {
			count, size = count+1, size+len(rec.Raw)
		}
	}

	return count <= peers.MaxServices && size <= maxCatalog
}

func (s *storer) putServices(tx *state.Tx, batch *serviceBatch, names []catalog.Name, last bool) error {
	for _, name := range names {
		if key := (state.ImportKey{Peer: s.peer, Service: name}); batch.values[name] == nil {
			state.Imports.Delete(tx, key)
		} else if err := state.Imports.PutRaw(tx, key, batch.values[name]); err != nil {
			return err
		}
	}

	if rec, _ := state.Pairings.Get(tx, s.peer); last && !rec.Value.Complete {
		rec.Value.Complete = true
		return state.Pairings.Put(tx, s.peer, rec.Value)
	}

	return nil
}

// note records that the stream is healthy, if its status changed or the last record is old.
func (s *storer) note(ctx context.Context) error {
	if !s.synced || s.pong.roundTrip == 0 {
		return nil
	}

	snapshot := s.cfg.State.Snapshot()
	rec, _ := state.PeerStreams.Get(snapshot, s.peer)
	old, now := rec.Value, time.Now().UTC()

	next := state.PeerStream{
		ID: s.id, Since: old.Since, Heard: now, RoundTrip: catalog.Duration(s.pong.roundTrip),
		Trusts: cmp.Or(s.pong.trusts, old.Trusts), Withheld: *cmp.Or(s.withheld.Load(), &state.Withheld{}),
	}

	if spec, _ := state.Peers.Get(snapshot, s.peer); spec.Value.Datacenter {
		next.Listing = s.listing.status(spec.Value.ListedRanges)
		next.Listing.Server = s.cfg.Name
	}

	unchanged := next.Trusts == old.Trusts && next.Listing == old.Listing && next.Withheld == old.Withheld
	if unchanged && now.Sub(old.Heard).Abs() < heardInterval {
		return nil
	}

	if old.Heard.IsZero() {
		next.Since = now
		s.cfg.Log.InfoContext(ctx, "connected to a peer mesh", slog.String("peer", s.peer), slog.String("trust_domain", s.domain))
	}

	return s.update(ctx, 1, func(tx *state.Tx) error { return state.PeerStreams.Put(tx, s.peer, next) })
}

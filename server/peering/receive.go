package peering

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"slices"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/server/state"
)

const (
	// maxCatalog limits the total JSON size of one peer's exports.
	maxCatalog = 16 << 20
	// A transaction holds up to batchKeys services, and takes no more after batchBytes, so that a service of size maxService still fits.
	batchKeys  = 56
	batchBytes = 64 << 10
)

var errTooMuch = fmt.Errorf("a mesh may export at most %d services and %d MiB to one peer", peers.MaxServices, maxCatalog>>20)

// receiver is the inbound half of a stream.
type receiver struct {
	*stream
	have    map[catalog.Name]ca.Hash // nil once it is complete
	staged  map[catalog.Name][]byte  // until the next commit; nil means delete
	bytes   int                      // of staged
	invalid error                    // why a staged service is dropped instead

	synced    bool
	roundTrip time.Duration
	trusts    ca.Hash
}

func (st *stream) receive(ctx context.Context) error {
	r := &receiver{stream: st, have: map[catalog.Name]ca.Hash{}, staged: map[catalog.Name][]byte{}}
	for {
		f, err := st.wire.read()
		if err != nil {
			return err
		}
		if err := r.take(ctx, f); errors.Is(err, errReplaced) {
			retry.Sleep(ctx, dialTimeout) // give the sender time to announce a removal
			return err
		} else if err != nil {
			st.wire.refuse(err)
			return err
		}
	}
}

func (r *receiver) take(ctx context.Context, f frame) error {
	if f.Ping != 0 {
		select {
		case r.pings <- f.Ping:
		default:
		}
	}
	switch {
	case f.Removed:
		return r.end(ctx)
	case f.Site != nil:
		return r.update(ctx, siteTokens, func(tx *state.Tx) error {
			rec, _ := state.Pairings.Get(tx, r.peer)
			rec.Value.Site = *f.Site
			return cmp.Or(r.checkSite(tx, r.peer, *f.Site), state.Pairings.Put(tx, r.peer, rec.Value))
		})
	case r.have != nil && (f.Have != nil || f.Listed):
		if maps.Copy(r.have, f.Have); len(r.have) > peers.MaxServices {
			return errTooMuch
		}
		if f.Listed {
			r.listed <- r.have
			r.have = nil
		}
	case f.Instance != nil:
		r.listing.stage(*f.Instance, f.Value)
	case f.ListingCommit:
		r.listing.commit()
	case !f.Service.IsZero():
		return r.stage(f.Service, f.Value)
	case f.Commit:
		return r.commit(ctx)
	case f.Pong > 0:
		if r.listing.needsRestart() {
			return errTooLarge
		}
		r.roundTrip, r.trusts = max(time.Since(r.began)-f.Pong, 0), f.Trusts
		return r.note(ctx)
	}
	return nil
}

func (r *receiver) end(ctx context.Context) error {
	err := r.update(ctx, 1, func(tx *state.Tx) error {
		Unpair(tx, r.peer)
		return state.Pairings.Put(tx, r.peer, state.Pairing{Ended: time.Now().UTC()})
	})
	if err == nil {
		r.audit(r.wire, r.peer, "trust domain "+r.domain+" ended the peering")
	}
	return cmp.Or(err, io.EOF)
}

// stage buffers a change until its commit. An unusable service, such as one from a newer version, must not block the others.
func (r *receiver) stage(name catalog.Name, value []byte) error {
	if value != nil {
		var err error
		if value, err = clean(name, value); err != nil {
			r.invalid = fmt.Errorf("%s: %w", name, err)
		}
	}
	if r.staged[name], r.bytes = value, r.bytes+len(value); r.bytes > maxCatalog || len(r.staged) > 2*peers.MaxServices {
		return errTooMuch
	}
	return nil
}

// clean validates a service, and strips the fields that this version doesn't know.
func clean(name catalog.Name, value []byte) ([]byte, error) {
	var s peers.Service
	if err := json.Unmarshal(value, &s); err != nil {
		return nil, err
	}
	if err := s.Validate(); err != nil {
		return nil, err
	}
	raw, _ := json.Marshal(s) // marshaling strings and numbers can't fail
	if s.Spec.Ref() != name || len(raw) > maxService {
		return nil, errors.New("the service is too large, or its name does not match")
	}
	return raw, nil
}

// commit stores what is staged.
func (r *receiver) commit(ctx context.Context) error {
	if !r.fits() {
		return errTooMuch
	}
	// Deletions go first, so that the limits hold at every step.
	names := slices.SortedFunc(maps.Keys(r.staged), func(a, b catalog.Name) int { return cmp.Compare(len(r.staged[a]), len(r.staged[b])) })
	for last := false; !last; {
		n, size := 0, 0
		for ; n < min(len(names), batchKeys) && size < batchBytes; n++ {
			size += len(r.staged[names[n]])
		}
		last = n == len(names)
		if err := r.update(ctx, 1+size/tokenBytes, func(tx *state.Tx) error { return r.store(tx, names[:n], last) }); err != nil {
			return err
		}
		names = names[n:]
	}
	if r.invalid != nil {
		r.cfg.Log.WarnContext(ctx, "ignoring an invalid service from a peer mesh", slog.String("peer", r.peer), slog.String("error", describe(r.invalid)))
	}
	r.staged, r.bytes, r.invalid, r.synced = map[catalog.Name][]byte{}, 0, nil, true
	return r.note(ctx)
}

func (r *receiver) fits() bool {
	count, size := 0, r.bytes
	for _, value := range r.staged {
		count += min(len(value), 1)
	}
	for key, rec := range r.cfg.State.Snapshot().ImportsOf(r.peer) {
		if _, replaced := r.staged[key.Service]; !replaced {
			count, size = count+1, size+len(rec.Raw)
		}
	}
	return count <= peers.MaxServices && size <= maxCatalog
}

func (r *receiver) store(tx *state.Tx, names []catalog.Name, last bool) error {
	for _, name := range names {
		if key := (state.ImportKey{Peer: r.peer, Service: name}); r.staged[name] == nil {
			state.Imports.Delete(tx, key)
		} else if err := state.Imports.PutRaw(tx, key, r.staged[name]); err != nil {
			return err
		}
	}
	if rec, _ := state.Pairings.Get(tx, r.peer); last && !rec.Value.Complete {
		rec.Value.Complete = true
		return state.Pairings.Put(tx, r.peer, rec.Value)
	}
	return nil
}

// note records that the stream is healthy, if its status changed or the last record is old.
func (r *receiver) note(ctx context.Context) error {
	rec, _ := state.PeerStreams.Get(r.cfg.State.Snapshot(), r.peer)
	old, now := rec.Value, time.Now().UTC()
	next := state.PeerStream{ID: r.id, Since: old.Since, Heard: now, RoundTrip: catalog.Duration(r.roundTrip), Trusts: cmp.Or(r.trusts, old.Trusts)}
	if spec, _ := state.Peers.Get(r.cfg.State.Snapshot(), r.peer); spec.Value.Datacenter {
		next.Listing = r.listing.status(spec.Value.ListedRanges)
		next.Listing.Server = r.cfg.Name
	}
	unchanged := next.Trusts == old.Trusts && next.Listing == old.Listing
	if !r.synced || r.roundTrip == 0 || unchanged && now.Sub(old.Heard).Abs() < heardInterval {
		return nil
	}
	if old.Heard.IsZero() {
		next.Since = now
		r.cfg.Log.InfoContext(ctx, "connected to a peer mesh", slog.String("peer", r.peer), slog.String("trust_domain", r.domain))
	}
	return r.update(ctx, 1, func(tx *state.Tx) error { return state.PeerStreams.Put(tx, r.peer, next) })
}

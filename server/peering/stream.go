package peering

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"log/slog"
	"maps"
	"reflect"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/time/rate"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/server/state"
)

const (
	// checkInterval is how often a stream repeats its checks while nothing changes.
	checkInterval = time.Second
	// heartbeatInterval is short, so that a peer can tell a lost packet from a cut link within listingLease.
	heartbeatInterval = 250 * time.Millisecond
	// sendGap is the minimum time between updates, so that rapid changes are coalesced.
	sendGap = 50 * time.Millisecond
	// maxAge is the staleness limit that keeps a server cut off from its own cluster from sending updates on the cluster's behalf.
	maxAge = 5 * time.Second
	// heardInterval is how often a stream records that it is alive, since a server that crashes can't record the disconnect.
	heardInterval = 30 * time.Second
	listChunk     = 500

	// Each write for a peer costs one rate limiter token, plus one per tokenBytes. A write that affects every host costs siteTokens.
	tokensPerSecond = 30
	tokenBurst      = 300
	tokenBytes      = 16 << 10
	siteTokens      = 15
)

var errReplaced = errors.New("another stream has taken over, or the state was replaced")

// stream is one connection with a peer's servers, in both directions.
type stream struct {
	*Manager
	wire         *wire
	peer, domain string
	own          ca.Hash
	id           string
	progress     *progress
	established  bool            // the stream is older than reconnectTime; only the sender uses it
	base         *state.Snapshot // the first in which no other stream can write
	listed       chan map[catalog.Name]ca.Hash
	listing      *listing // what the peer lists to this mesh
	pings        chan time.Duration
	settledRoots atomic.Pointer[ca.Hash]        // the peer's latest roots that have reached the hosts here
	withheld     atomic.Pointer[state.Withheld] // the exports that exceed the peer's limits
}

// stream runs a stream until it fails or ctx is done, and closes the wire.
func (m *Manager) stream(ctx context.Context, w *wire, peer string, p state.Pairing) {
	defer w.close()
	st := &stream{
		Manager: m, wire: w, peer: peer, domain: p.Site.TrustDomain, own: p.Own, id: rand.Text(), progress: newProgress(),
		listed: make(chan map[catalog.Name]ca.Hash, 1), pings: make(chan time.Duration, 1),
	}
	st.listing = newListing(st.id, w, st.progress)
	m.listings.Store(st.id, st.listing)
	err := st.run(ctx)
	m.listings.Delete(st.id)
	if ctx.Err() != nil {
		err = errors.New("the server that handled the stream has stopped or is no longer the leader")
	}
	m.noteEnd(ctx, peer, st.id, err)
}

func (st *stream) run(ctx context.Context) error {
	if !st.budget().AllowN(time.Now(), 1) {
		return errors.New("the peer is reconnecting too often")
	}
	claim, cancel := context.WithTimeout(ctx, silenceLimit)
	defer cancel()
	_, err := st.cfg.State.Update(claim, func(tx *state.Tx) error {
		if p, _ := state.Pairings.Get(tx, st.peer); p.Value.Own != st.own {
			return errReplaced
		}
		rec, _ := state.PeerStreams.Get(tx, st.peer)
		rec.Value.ID, rec.Value.Claimed = st.id, time.Now().UTC()
		return state.PeerStreams.Put(tx, st.peer, rec.Value)
	})
	if err != nil {
		return err
	}
	st.base = st.cfg.State.Snapshot()
	group, open := errgroup.WithContext(ctx)
	defer context.AfterFunc(open, st.wire.close)()
	pending := newBacklog()
	group.Go(func() error {
		st.receive(pending)
		return nil // the storer reports the cause
	})
	group.Go(func() error { return (&storer{stream: st}).run(ctx, pending) }) // it finishes even after the connection breaks
	group.Go(func() error { return st.send(open) })
	group.Go(func() error { return st.trackRoots(open) })
	group.Go(func() error {
		st.sendHeartbeats(open)
		return nil
	})
	return group.Wait()
}

func (st *stream) sendHeartbeats(ctx context.Context) {
	for retry.Sleep(ctx, heartbeatInterval) {
		if st.wire.write(frame{Heartbeat: true, Ping: st.progress.now()}) != nil {
			return // the receiver reports the cause
		}
	}
}

func (st *stream) budget() *rate.Limiter {
	stored, _ := st.budgets.LoadOrStore(st.peer, rate.NewLimiter(tokensPerSecond, tokenBurst))
	limiter, _ := stored.(*rate.Limiter)
	return limiter
}

// update writes for the peer, within its budget, unless another stream has taken over.
func (st *stream) update(ctx context.Context, tokens int, write func(*state.Tx) error) error {
	ctx, cancel := context.WithTimeout(ctx, silenceLimit)
	defer cancel()
	if err := st.budget().WaitN(ctx, tokens); err != nil {
		return err
	}
	_, err := st.cfg.State.Update(ctx, func(tx *state.Tx) error {
		if !st.current(tx, tx.Snapshot()) {
			return errReplaced
		}
		return write(tx)
	})
	return err
}

func (st *stream) current(r state.Reader, s *state.Snapshot) bool {
	rec, _ := state.PeerStreams.Get(r, st.peer)
	return rec.Value.ID == st.id && s.Position().Generation == st.base.Position().Generation
}

// noteEnd records why a peer has no stream: the last one, with the given ID, ended, or a new one couldn't be opened. It does nothing if
// another stream has taken over, and a repeated failure writes nothing.
func (m *Manager) noteEnd(ctx context.Context, peer, id string, cause error) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Second)
	defer cancel()
	var news bool
	_, _ = m.cfg.State.Update(ctx, func(tx *state.Tx) error { // on failure, Heard reveals it later
		rec, ok := state.PeerStreams.Get(tx, peer)
		if !ok || rec.Value.ID != id {
			return nil
		}
		next := state.PeerStream{Since: rec.Value.Since, Trusts: rec.Value.Trusts, Error: describe(cause), TooOld: errors.Is(cause, errTooOld)}
		if news = rec.Value.Error == ""; news {
			next.Since = time.Now().UTC()
		}
		return state.PeerStreams.Put(tx, peer, next)
	})
	if news {
		m.cfg.Log.WarnContext(ctx, "not connected to a peer mesh; keeping its last known catalog", slog.String("peer", peer), slog.String("error", describe(cause)))
	}
}

// sender is the outbound half of a stream.
type sender struct {
	*stream
	listings *listingSender
	quota    *quota

	told state.Site
	has  map[catalog.Name]ca.Hash // what the peer has; nil until it has sent its list
	at   *state.Snapshot          // of the last update

	lastCommit time.Duration // the ping that was sent with it
	deferred   bool          // the next update waits for that ping's pong
}

func (st *stream) send(ctx context.Context) error {
	s := &sender{stream: st, listings: newListingSender(st), quota: newQuota(footprint{count: peers.MaxServices, bytes: maxCatalog})}
	tick := time.NewTicker(checkInterval)
	defer tick.Stop()
	seen := st.base
	err := s.tell(ctx, seen)
	if err == nil {
		err = s.list()
	}
	var gap <-chan time.Time
	for changed := st.cfg.State.Changed(seen); err == nil; {
		var acknowledged <-chan struct{}
		if s.deferred {
			acknowledged = st.progress.advanced
		}

		select {
		case <-ctx.Done():
			return ctx.Err()
		case ping := <-st.pings:
			err = s.pong(ping, seen)
			continue
		case <-changed:
			changed, gap = nil, time.After(sendGap)
			continue
		case <-tick.C:
		case <-acknowledged:
		case s.has = <-st.listed:
		case <-gap:
		}
		seen = st.cfg.State.Snapshot()
		changed, err = st.cfg.State.Changed(seen), s.tell(ctx, seen)
	}
	return err
}

// pong responds to a ping. The listing's changes go first, because the peer takes the pong as proof that it has them all.
func (s *sender) pong(ping time.Duration, seen *state.Snapshot) error {
	age := s.cfg.Age()
	if err := s.listings.send(); err != nil {
		return err
	}

	return s.wire.write(frame{Pong: ping, Age: age, Trusts: s.settled(seen)})
}

// list sends digests of what is stored here, so that a new stream only transfers the difference.
func (s *sender) list() error {
	have := map[catalog.Name]ca.Hash{}
	for key, rec := range s.base.ImportsOf(s.peer) {
		if have[key.Service] = sha256.Sum256(rec.Raw); len(have) == listChunk {
			if err := s.wire.write(frame{Have: have}); err != nil {
				return err
			}
			clear(have)
		}
	}
	return s.wire.write(frame{Have: have, Listed: true, Ping: s.progress.now()})
}

// tell sends the changes since the last update.
func (s *sender) tell(ctx context.Context, at *state.Snapshot) error {
	switch pairing, _ := state.Pairings.Get(at, s.peer); {
	case pairing.Value.Own != s.own && at.ClusterID() == s.base.ClusterID(): // the restore of another cluster's state may be a mistake
		err := s.wire.write(frame{Removed: true})
		retry.Sleep(ctx, dialTimeout) // let the peer close; if we did, a reset could overtake the frame
		return cmp.Or(err, errReplaced)
	case !s.current(at, at):
		return errReplaced
	case s.cfg.Age() > maxAge:
		return errors.New("the server that handled the stream has lost contact with the leader")
	}
	if site := s.site(at, s.peer); !reflect.DeepEqual(site, s.told) {
		s.told = site
		if err := s.wire.write(frame{Site: &site}); err != nil {
			return err
		}
	}
	if err := s.listings.send(); err != nil {
		return err
	}
	// With one update in flight, a slow link or peer gets fewer versions, and no backlog forms in front of the listing.
	s.deferred = !s.progress.hasRead(s.lastCommit)
	if s.has == nil || s.deferred {
		return nil
	}
	return s.tellCatalog()
}

func (s *sender) tellCatalog() error {
	commit := s.at == nil
	at, changes, known := s.cfg.State.Changes(cmp.Or(s.at, s.base))
	if !s.current(at, at) {
		return nil // the next tell ends the stream
	}
	names := Touched(at, changes)
	wasEstablished := s.established
	s.established = s.progress.now() > reconnectTime
	if s.at = at; commit || !known || s.established != wasEstablished {
		for _, name := range slices.AppendSeq(slices.AppendSeq(at.ExportedServices(), maps.Keys(s.has)), maps.Keys(s.quota.withheld)) {
			names[name] = true
		}
	}

	frames := s.exportFrames(at, names)
	if len(frames) == 0 && !commit {
		return nil
	}

	if err := s.wire.writeAll(frames); err != nil {
		return err
	}

	s.lastCommit = s.progress.now()

	return s.wire.write(frame{Commit: true, Ping: s.lastCommit})
}

// Package peering pairs this mesh with peer meshes, streams its exported services to each of them, and stores the services that
// they export. DESIGN.md describes the protocol and what a peer mesh can and cannot do.
package peering

import (
	"context"
	"crypto/tls"
	"errors"
	"log/slog"
	"net"
	"sync"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

const (
	// redialInterval is the minimum time between attempts to connect to an unreachable peer.
	redialInterval = time.Second
	// The backoff between streams that fail doubles from firstPause to maxPause. A long-lived stream resets it.
	firstPause = 250 * time.Millisecond
	maxPause   = 8 * time.Second
	// maxVisits limits the connections per visitor. Each peer connection can buffer a whole uncommitted catalog.
	maxVisits = 4
)

// Config contains a Manager's dependencies. All fields are required.
type Config struct {
	State       *state.State
	Key         ca.Wrapper
	TrustDomain string
	// Roots returns this mesh's root certificates.
	Roots func() ca.Bundle
	// Applied reports whether all connected proxies have applied a position. It may block, and may be nil.
	Applied func(context.Context, catalog.Position) bool
	// Age returns how far this server may be behind the others.
	Age   func() time.Duration
	Audit func(client.AuditRecord)
	Log   *slog.Logger
	// Name is this server's name.
	Name string
	// InstanceStatus returns an instance's status as the API reports it.
	InstanceStatus func(*state.Snapshot, catalog.InstanceKey) client.InstanceStatus
	// ForwardListing calls ReadLocalListing on another server.
	ForwardListing func(ctx context.Context, server string, request peers.ListingRequest) (peers.ListingUpdate, error)
}

// Manager runs all of this mesh's peerings on one server. It is safe for concurrent use.
type Manager struct {
	cfg      Config
	budgets  sync.Map // a *rate.Limiter for the writes of each peer
	listings sync.Map // the *listing of each open stream, by its ID

	mu     sync.Mutex
	visits map[visitor]int
}

// A visitor is either a known peer, or all clients that haven't yet presented the token for that peer's name.
type visitor struct {
	peer  string
	known bool
}

// New returns a Manager.
func New(cfg Config) *Manager { return &Manager{cfg: cfg, visits: map[visitor]int{}} }

// Serve serves connections that completed their handshake under Manager.TLS, until ctx is done. Every server runs it.
func (m *Manager) Serve(ctx context.Context, from net.Listener) {
	var group sync.WaitGroup
	defer group.Wait()
	defer context.AfterFunc(ctx, func() { _ = from.Close() })()
	for {
		conn, err := from.Accept()
		if err != nil {
			return
		}
		if secure, ok := conn.(*tls.Conn); ok {
			group.Go(func() { m.serve(ctx, &wire{conn: secure}) })
		}
	}
}

func (m *Manager) serve(ctx context.Context, w *wire) {
	defer w.close()
	defer context.AfterFunc(ctx, w.close)()
	if w.conn.HandshakeContext(ctx) != nil { // the server's listener has already completed it
		return
	}
	name, pairing := m.pairingFor(w.conn.ConnectionState().ServerName)
	known := pairing.Theirs == w.key()
	defer m.count(visitor{name, known}, -1)
	if m.count(visitor{name, known}, 1) > maxVisits {
		w.refuse(errors.New("it has too many connections for this peering"))
		return
	}
	switch first, err := w.read(); {
	case err != nil:
	case first.Secret != nil && first.Site != nil:
		w.refuse(m.admit(ctx, w, name, first))
	case known:
		m.stream(ctx, w, name, pairing)
	default:
		w.refuse(errors.New("it is not peered with this mesh"))
	}
}

// count adjusts a visitor's connection count, and returns the new value.
func (m *Manager) count(v visitor, by int) int {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.visits[v] += by; m.visits[v] == 0 {
		delete(m.visits, v)
	}
	return m.visits[v]
}

// Lead dials the peers whose tokens this mesh redeemed, deletes the catalogs of former peers, and voids the superseded role claims of
// unreachable peers, until ctx is done.
func (m *Manager) Lead(ctx context.Context) error {
	var group sync.WaitGroup
	defer group.Wait()
	var dialing sync.Map
	for {
		s := m.cfg.State.Snapshot()
		for name, rec := range state.Pairings.All(s) {
			if !rec.Value.Dials {
				continue
			}
			if _, runs := dialing.LoadOrStore(rec.Value.Own, true); !runs {
				group.Go(func() {
					defer dialing.Delete(rec.Value.Own)
					m.follow(ctx, name, rec.Value.Own)
				})
			}
		}
		if err := errors.Join(m.supersedeClaims(ctx, s), m.sweep(ctx, s)); err != nil && ctx.Err() == nil {
			m.cfg.Log.WarnContext(ctx, "failed to update a former or unreachable peer's catalog; retrying", slog.Any("error", err))
			retry.Sleep(ctx, time.Second)
			continue // the state may not change when the store recovers
		}
		retry.Sleep(ctx, firstPause)
		select {
		case <-ctx.Done():
			return nil
		case <-m.cfg.State.Changed(s):
		case <-time.After(silenceLimit): // a server that crashes can't record the end of its stream
		}
	}
}

// follow maintains a stream to a peer, reconnecting as needed, for as long as the pairing lasts.
func (m *Manager) follow(ctx context.Context, name string, own ca.Hash) {
	backoff := retry.Backoff{Min: firstPause, Max: maxPause, Jitter: retry.EqualJitter}
	for ctx.Err() == nil {
		s := m.cfg.State.Snapshot()
		rec, _ := state.Pairings.Get(s, name)
		if rec.Value.Own != own {
			return
		}
		dialed := time.Now()
		// A peer that has advertised wrong addresses needs a stream to correct them.
		w, err := m.dial(ctx, name, rec.Value, rec.Value.Theirs, rec.Value.Site.Servers, rec.Value.Joined...)
		if err != nil {
			if ctx.Err() == nil {
				before, _ := state.PeerStreams.Get(s, name)
				m.noteEnd(ctx, name, before.Value.ID, err)
			}
			retry.Sleep(ctx, redialInterval-time.Since(dialed))
			continue
		}
		began := time.Now()
		_ = w.write(frame{}) // no token; the stream finds out if the connection is broken
		m.stream(ctx, w, name, rec.Value)
		if time.Since(began) > heartbeatLimit {
			backoff.Reset()
		}
		backoff.Wait(ctx)
	}
}

// sweep deletes a batch of imports from a peer that is no longer paired. They have been ignored since it was unpaired.
func (m *Manager) sweep(ctx context.Context, s *state.Snapshot) error {
	paired := state.PeerDomains(s)
	for first := range state.Imports.All(s) {
		if paired[first.Peer] != "" {
			continue
		}
		_, err := m.cfg.State.Update(ctx, func(tx *state.Tx) error {
			rec, _ := state.Pairings.Get(tx, first.Peer)
			for key := range tx.Snapshot().ImportsOf(first.Peer) {
				if rec.Value.Paired() || tx.Size() > batchKeys {
					break
				}
				state.Imports.Delete(tx, key)
			}
			return nil
		})
		return err
	}
	return nil
}

func (m *Manager) audit(w *wire, name, detail string) {
	remote, _, _ := net.SplitHostPort(w.conn.RemoteAddr().String())
	m.cfg.Audit(client.AuditRecord{
		Time: time.Now().UTC(), Who: "peer:" + name, Remote: remote, Verb: catalog.VerbWrite, Resource: string(client.KindPeer), Name: name,
		Detail: detail, Outcome: client.AuditAllowed,
	})
}

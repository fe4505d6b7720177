package peering

import (
	"context"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/server/state"
)

const (
	// rootsSettle is the minimum time between storing a peer's roots and acknowledging them, for clients that report no progress.
	rootsSettle = 5 * time.Second
	// maxProxyLag limits the additional wait for proxies, so that a stuck one can't block another mesh's rotation.
	maxProxyLag = 30 * time.Second
)

// trackRoots updates settledRoots until ctx is done. It has its own goroutine, because asking the other servers must not delay pings.
func (st *stream) trackRoots(ctx context.Context) error {
	for {
		snapshot := st.cfg.State.Snapshot()
		roots := st.peerRoots(snapshot)

		if st.settled(snapshot) != roots && st.awaitProxies(ctx, snapshot.Position()) {
			st.settledRoots.Store(&roots)
		}

		if !retry.Sleep(ctx, checkInterval) {
			return ctx.Err()
		}
	}
}

// awaitProxies waits until the proxies have applied a position, or have had enough time. It returns false if ctx is done first.
func (m *Manager) awaitProxies(ctx context.Context, position catalog.Position) bool {
	if !retry.Sleep(ctx, rootsSettle) {
		return false
	}

	limited, cancel := context.WithTimeout(ctx, maxProxyLag)
	defer cancel()

	for m.cfg.Applied != nil && !m.cfg.Applied(limited, position) {
		if !retry.Sleep(limited, checkInterval) {
			break
		}
	}

	return ctx.Err() == nil
}

// settled returns the hash of the peer's roots if the hosts here have them, and otherwise the zero hash.
func (st *stream) settled(at *state.Snapshot) ca.Hash {
	roots := st.settledRoots.Load()
	if roots == nil || *roots != st.peerRoots(at) {
		return ca.Hash{}
	}

	return *roots
}

func (st *stream) peerRoots(at *state.Snapshot) ca.Hash {
	pairing, _ := state.Pairings.Get(at, st.peer)
	bundle, _ := pairing.Value.Site.Bundle() // it was validated before it was stored

	return bundle.Hash(st.domain)
}

package rpc

import (
	"context"
	"errors"
	"log/slog"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
)

// connect records that the node's agent is connected here. If the store is full, it admits a known
// agent on a linearizable read and defers the write: without a stream, the agent's certificates would expire.
// An agent that is only rebalancing stays with the server that its lease names.
func (l *leases) connect(ctx context.Context, admit func(state.Reader) error, who claimant) (grant, error) {
	granted, err := l.record(ctx, admit, who)
	if who.moving || !errors.Is(err, store.ErrDiskFull) {
		return granted, err
	}
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	snapshot, err := l.state.Fresh(ctx)
	if err == nil {
		err = admit(snapshot)
	}
	if err != nil {
		return grant{}, err
	}
	stored, _ := state.Leases.Get(snapshot, who.caller.node)
	lease, free := who.lease(l.config.Server, stored.Value, time.Now())
	if !free {
		return grant{}, overtaken(who.caller.node)
	}
	return grant{epoch: lease.Epoch, at: snapshot.Position(), deferred: &who}, nil
}

// awaits reports whether the grant is deferred, and the stored lease is either the one that it
// will replace or its own. A missing lease is the zero value.
func (g *grant) awaits(stored catalog.Lease, server string) bool {
	return g.deferred != nil && (stored.Epoch+1 == g.epoch || stored.Server == server && stored.Session == g.deferred.hello.GetSession())
}

// deferredFor reports whether a session has an open stream whose lease will replace the stored one.
func deferredFor(st *stream, session string, stored catalog.Lease) bool {
	if st == nil || st.hello.GetSession() != session {
		return false
	}
	select {
	case <-st.done:
		return false
	default:
		granted := st.lease.Load()
		return granted.deferred != nil && stored.Epoch+1 == granted.epoch
	}
}

// recordDeferred writes the deferred leases of a fleet once the store has space, until ctx is done.
func (l *leases) recordDeferred(ctx context.Context, f *fleet, failed func(*stream, error)) error {
	tick := time.NewTicker(recordRetry)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-tick.C:
		}
		group, round := errgroup.WithContext(ctx) // the first disk-full error ends the round
		group.SetLimit(maxRewrites)
		for _, st := range f.streams() {
			if before := st.lease.Load(); before.deferred != nil && round.Err() == nil {
				group.Go(func() error {
					who := *before.deferred
					who.report = st.report.Load()
					granted, err := l.record(ctx, st.admitted, who)
					switch {
					case errors.Is(err, store.ErrDiskFull):
						return err
					case err != nil:
						l.log.WarnContext(ctx, "failed to record a deferred lease; the agent must reconnect", slog.String("node", st.caller.node), slog.Any("error", err))
						failed(st, err)
					default:
						st.lease.CompareAndSwap(before, &granted)
					}
					return nil
				})
			}
		}
		_ = group.Wait() // the next round tries again
	}
}

package view

import (
	"context"
	"log/slog"
	"time"

	"google.golang.org/grpc/metadata"

	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/server/meshpb"
)

const (
	// moveInterval is the mean time between attempts to move to a preferred server.
	moveInterval = 3 * time.Minute
	// A move is a setback if its connection fails within stableAfter. Each one in a row doubles the interval, up to
	// maxSetbacks times.
	stableAfter = 10 * time.Minute
	maxSetbacks = 7
	// handoverTimeout is how long the new server's Welcome may trail the old server's notice that the lease has moved.
	handoverTimeout = 2 * time.Second
	// drainTimeout is how long unary calls to the old server have to finish.
	drainTimeout = 10 * time.Second
)

// movePacer decides when an agent tries to move to a server that it prefers. It is not safe for concurrent use.
type movePacer struct {
	interval time.Duration
	setbacks int
	moved    time.Time // zero if there was no move since the last failure
}

// Delay returns the time until the next attempt. It is random, so that agents that lost a server together don't return
// together.
func (p *movePacer) Delay() time.Duration { return retry.Spread(p.interval << p.setbacks) }

// Move records that the lease has moved to another server.
func (p *movePacer) Move(now time.Time) { p.moved = now }

// Fail records that the connection has failed.
func (p *movePacer) Fail(now time.Time) {
	if p.moved.IsZero() {
		return
	}

	if now.Sub(p.moved) < stableAfter {
		p.setbacks = min(p.setbacks+1, maxSetbacks)
	} else {
		p.setbacks = 0
	}

	p.moved = time.Time{}
}

// awaitMove waits until a link fails or goes silent, or until a preferred server has accepted the node. It returns
// either an error or that server's link.
//
//nolint:contextcheck // the link's context ends with ctx
func (v *View) awaitMove(ctx context.Context, current *serverLink) (*serverLink, error) {
	healthy, stopWatchdog := current.watchdog.UntilSilent(current.ctx, current.silenceLimit())
	defer stopWatchdog()

	attempts, stopAttempts := context.WithCancel(ctx)
	defer stopAttempts()

	superseded := func() bool {
		reason, _ := meshpb.ReasonOf(context.Cause(healthy))
		return reason == meshpb.ReasonSuperseded
	}

	context.AfterFunc(healthy, func() {
		if superseded() {
			retry.Sleep(attempts, handoverTimeout)
		}

		stopAttempts() // an attempt that hangs must not delay the failover
	})

	next := v.openPreferred(attempts, healthy, current)
	if next != nil || superseded() {
		v.moves.Move(time.Now())
	}

	if next == nil {
		return nil, context.Cause(healthy)
	}

	return next, nil
}

// openPreferred periodically tries the servers that this agent prefers to the current one, and returns a link to the
// first that accepts the node. Once healthy is done, it starts no more attempts, and returns nil.
func (v *View) openPreferred(ctx, healthy context.Context, current *serverLink) *serverLink {
	ctx = metadata.AppendToOutgoingContext(ctx, meshpb.MoveHeader, "true")

	for retry.Sleep(healthy, v.moves.Delay()) {
		if connection, _ := v.Connection(); connection == nil {
			continue // the servers lack their store, so none could record the lease
		}

		for _, address := range v.servers.Preferred(v.Snapshot().AnnouncedServers(), current.address) {
			link, err := v.open(ctx, address, 0)
			if err == nil || healthy.Err() != nil {
				return link
			}

			v.cfg.Log.DebugContext(ctx, "cannot move to a preferred server",
				slog.String("server", address), slog.Any("error", err))
		}
	}

	return nil
}

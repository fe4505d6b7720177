package view

import (
	"context"
	"log/slog"
	"sync"
	"time"

	"github.com/meshd/meshd/server/meshpb"
)

// availability tracks whether the rest of the agent may use a link. A paused or silent server can't deliver changes or
// serve calls, so the agent must behave as in any other outage, although the Sync stream stays open.
type availability struct {
	client meshpb.MeshClient

	mu     sync.Mutex // taken before View.mu
	paused bool
	// calls is done while the link is withdrawn.
	calls       context.Context //nolint:containedctx // the lifetime of the calls
	cancelCalls context.CancelFunc
}

// bind returns a context for a call, which is canceled when the link is withdrawn.
func (a *availability) bind(ctx context.Context) (context.Context, context.CancelFunc) {
	a.mu.Lock()
	defer a.mu.Unlock()

	ctx, cancel := context.WithCancel(ctx)
	stop := context.AfterFunc(a.calls, cancel)

	return ctx, func() {
		stop()
		cancel()
	}
}

// activate makes a link the current connection, as soon as its server isn't paused.
func (v *View) activate(ctx context.Context, link *serverLink) {
	a := &link.availability
	a.mu.Lock()
	defer a.mu.Unlock()

	v.cfg.Log.InfoContext(ctx, "connected to a server",
		slog.String("server", link.address), slog.String("server_id", link.welcome.GetServer()))

	a.calls, a.cancelCalls = context.WithCancel(ctx)
	v.publish(link)
}

// withdraw leaves the agent without a connection, and cancels all calls on a link except its Sync stream.
func (v *View) withdraw(link *serverLink) {
	a := &link.availability
	a.mu.Lock()
	defer a.mu.Unlock()

	v.setConnection(nil)
	a.cancelCalls()
}

// setPaused records whether a link's server is waiting for its store.
func (v *View) setPaused(link *serverLink, paused bool) {
	server := slog.String("server", link.address)
	if paused {
		v.cfg.Log.Warn("the servers' store is unavailable; using the last known state", server)
	} else {
		v.cfg.Log.Info("the servers' store is available again", server)
	}

	a := &link.availability
	a.mu.Lock()
	defer a.mu.Unlock()

	a.paused = paused
	if a.calls.Err() == nil {
		v.publish(link)
	}
}

// publish reports the state of the active link. The caller holds link.availability.mu.
func (v *View) publish(link *serverLink) {
	if !link.availability.paused {
		v.setConnection(&Connection{
			Client: link.availability.client, Conn: link,
			Server: link.address, ID: link.welcome.GetServer(), Since: time.Now(),
		})

		return
	}

	v.mu.Lock()
	v.failure = link.address + ": the servers are waiting for their store or a quorum"
	v.mu.Unlock()

	v.setConnection(nil)
}

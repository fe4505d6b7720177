package proxyhost

import (
	"context"
	"log/slog"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/proxy/listen"
)

const (
	// restartGrace is how long connections can queue on the agent's sockets while no proxy is accepting them.
	restartGrace = 10 * time.Second
	// rejectInterval is how often queued connections are reset after that.
	rejectInterval = time.Second
)

// proxyWatcher reports the state of the host's proxy processes; see feed.Server.
type proxyWatcher interface {
	Status() []feed.ProxyStatus
	Changed() <-chan struct{}
}

// rejectUnserved resets the connections that queue on the proxy's sockets while the proxy is down, until ctx ends. The kernel completes
// their handshakes, so clients would otherwise wait forever. The sockets stay open, so that no other user can take over the ports.
func (m *Manager) rejectUnserved(ctx context.Context) error {
	if m.cfg.Envoy || !listen.Passable {
		return nil // the proxy opens its own sockets, which close when it exits
	}
	var logged time.Time
	whileUnserved(ctx, m.cfg.Feed, func(since time.Time) {
		if m.resetQueues(ctx) > 0 && !logged.Equal(since) {
			logged = since
			m.cfg.Log.ErrorContext(ctx, "mesh-proxy is not running; resetting new connections until it starts", slog.Time("since", since))
		}
	})
	return nil
}

// whileUnserved calls reject every rejectInterval once no proxy has been accepting connections for restartGrace, with the start of
// the outage. It runs no timer while a proxy is serving.
func whileUnserved(ctx context.Context, proxies proxyWatcher, reject func(since time.Time)) {
	var since, next time.Time
	for ctx.Err() == nil {
		changed := proxies.Changed()
		var due <-chan time.Time
		switch now := time.Now(); {
		case slices.ContainsFunc(proxies.Status(), accepting):
			since = time.Time{}
		case since.IsZero():
			since, next = now, now.Add(restartGrace)
		case !now.Before(next):
			reject(since)
			next = now.Add(rejectInterval)
		}
		if !since.IsZero() {
			due = time.After(time.Until(next))
		}
		select {
		case <-ctx.Done():
		case <-changed:
		case <-due:
		}
	}
}

// accepting reports whether a process accepts connections. One that has no plan doesn't, so a crash loop can't extend the grace period.
func accepting(p feed.ProxyStatus) bool {
	return p.State == feed.Active && (p.Current || p.KeepsCachedPlan || p.Applied != catalog.Position{})
}

// resetQueues resets the queued connections of all stream listeners, and returns how many there were.
func (m *Manager) resetQueues(ctx context.Context) (count int) {
	sockets, err := m.cfg.Feed.Sockets(m.cfg.ID)
	if err != nil {
		m.cfg.Log.ErrorContext(ctx, "cannot reset the connections that are waiting for mesh-proxy", slog.Any("error", err))
		return 0
	}
	for _, l := range m.State().Config.Listeners {
		if f := sockets[l.Name]; f != nil && l.Kind != proxy.ListenSeed && !l.Kind.Datagrams() {
			count += listen.ResetQueue(f)
		}
	}
	for _, f := range sockets {
		_ = f.Close()
	}
	return count
}

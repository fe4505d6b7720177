package proxyhost

import (
	"context"
	"log/slog"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/proxy/listen"
)

const (
	// restartGrace is how long connections can queue on the agent's sockets while no proxy is accepting them.
	restartGrace = 10 * time.Second
	// stopGrace replaces restartGrace for applications after an orderly stop, and starts when the last process exits. It covers a
	// minute of downtime and the next process's startup.
	stopGrace = time.Minute + restartGrace
	// maxGrace bounds the wait during a long drain. It is about as long as a direct connect() keeps trying.
	maxGrace = 2 * time.Minute
	// rejectInterval is how often queued connections are reset after the grace period.
	rejectInterval = time.Second

	// reasonProxyDown is the reason for the loss of the connections that the agent resets.
	reasonProxyDown = "proxy-down"
)

// proxyWatcher reports the state of the host's proxy processes; see feed.Server.
type proxyWatcher interface {
	Status() []feed.ProxyStatus
	Stopped() bool
	Changed() <-chan struct{}
}

// outage tracks the period in which no proxy accepts connections. It is safe for concurrent use.
type outage struct {
	mu      sync.Mutex
	since   time.Time // zero while a proxy is serving
	exitsAt time.Time // when the last stopping process exited, or at the latest will
}

// update returns the start of the outage and the end of its grace period, or zeros while a proxy is serving.
func (o *outage) update(proxies proxyWatcher) (since, graceEnd time.Time) {
	o.mu.Lock()
	defer o.mu.Unlock()

	now, processes := time.Now(), proxies.Status()
	if slices.ContainsFunc(processes, accepting) {
		o.since = time.Time{}
		return time.Time{}, time.Time{}
	}

	if o.since.IsZero() {
		o.since, o.exitsAt = now, now
	}

	if !proxies.Stopped() {
		return o.since, o.since.Add(restartGrace)
	}

	if o.exitsAt.After(now) {
		o.exitsAt = now
	}

	for _, p := range processes {
		if p.DeadlineCause == feed.DeadlineStop && p.Until.After(o.exitsAt) {
			o.exitsAt = p.Until
		}
	}

	return o.since, o.since.Add(min(o.exitsAt.Sub(o.since)+stopGrace, maxGrace))
}

// awaitsStart reports whether the proxy was stopped in an orderly way, and connections still queue for the next one.
func (o *outage) awaitsStart(proxies proxyWatcher) bool {
	_, graceEnd := o.update(proxies)

	return proxies.Stopped() && time.Now().Before(graceEnd)
}

// rejectUnserved resets the connections that queue on the proxy's sockets while the proxy is down, until ctx ends. The kernel completes
// their handshakes, so clients would otherwise wait forever. The sockets stay open, so that no other user can take over the ports.
func (m *Manager) rejectUnserved(ctx context.Context) error {
	if m.cfg.Envoy || !listen.Passable {
		return nil // the proxy opens its own sockets, which close when it exits
	}
	var logged time.Time
	m.outage.whileUnserved(ctx, m.cfg.Feed, func(since time.Time, keepClients bool) {
		if m.resetQueues(ctx, keepClients) > 0 && !logged.Equal(since) {
			logged = since
			m.cfg.Log.ErrorContext(ctx, "mesh-proxy is not running; resetting new connections until it starts", slog.Time("since", since))
		}
	})
	return nil
}

// whileUnserved calls reject every rejectInterval once an outage has lasted for restartGrace, with the start of the outage.
// keepClients is true until its grace period ends. It runs no timer while a proxy is serving.
func (o *outage) whileUnserved(ctx context.Context, proxies proxyWatcher, reject func(since time.Time, keepClients bool)) {
	var next time.Time
	for ctx.Err() == nil {
		changed := proxies.Changed()
		var due <-chan time.Time
		if since, graceEnd := o.update(proxies); !since.IsZero() {
			if first := since.Add(restartGrace); next.Before(first) {
				next = first
			}
			if now := time.Now(); !now.Before(next) {
				reject(since, now.Before(graceEnd))
				next = now.Add(rejectInterval)
			}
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

// resetQueues resets the queued connections of all stream listeners, and returns how many there were. With keepClients, it resets
// only the connections of other proxies.
func (m *Manager) resetQueues(ctx context.Context, keepClients bool) (count int) {
	sockets, err := m.cfg.Feed.Sockets(m.cfg.ID)
	if err != nil {
		m.cfg.Log.ErrorContext(ctx, "cannot reset the connections that are waiting for mesh-proxy", slog.Any("error", err))
		return 0
	}
	config := m.State().Config
	for _, l := range config.Listeners {
		if f := sockets[l.Name]; f != nil && (!keepClients || servesProxies(l)) {
			count += m.resetQueue(config, l, f)
		}
	}
	for _, f := range sockets {
		_ = f.Close()
	}
	return count
}

// servesProxies reports whether a listener's clients are other proxies. They send no data before their handshake, and still own their
// sessions, so a reset loses nothing and lets them fail over.
func servesProxies(l proxy.Listener) bool {
	return l.Kind == proxy.ListenMesh || l.Kind == proxy.ListenRelay
}

// resetQueue resets the queued connections of one of config's listeners, and returns how many there were. They count as lost unless
// their clients are certain to see the failure.
func (m *Manager) resetQueue(config proxy.Config, l proxy.Listener, socket *os.File) int {
	if l.Kind == proxy.ListenSeed || l.Kind.Datagrams() {
		return 0
	}

	count := listen.ResetQueue(socket)
	if count == 0 || servesProxies(l) {
		return count
	}

	loss := proxy.Loss{Source: l.Source, Listener: l.Name, Reason: reasonProxyDown, Count: count}

	if i := slices.IndexFunc(config.Clusters, func(c proxy.Cluster) bool { return c.Name == l.Cluster }); i >= 0 {
		if config.Clusters[i].Protocol.HTTP() { // its clients wait for a response
			return count
		}

		loss.Destination, loss.Listener = config.Clusters[i].Service, ""
	}

	m.cfg.Lost(loss)

	return count
}

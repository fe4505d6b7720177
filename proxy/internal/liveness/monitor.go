package liveness

import (
	"sync"
	"sync/atomic"
	"time"
)

// Path identifies a group of links that are likely to fail together.
type Path struct {
	// Destination names the remote side, usually by its host:port.
	Destination string
	// RelayedRequests is set for HTTP/1 links through mesh gateways. The nearest gateway acknowledges everything, so only a response
	// shows that the rest of the path works.
	RelayedRequests bool
}

// path is the state that the links of a Path share.
type path struct {
	key     Path
	doubted atomic.Int64 // links are suspect unless they have responded since then
	links   int          // Monitor.mu guards it
}

// Monitor holds the state that a proxy's links share. It is safe for concurrent use, and does no work while all links respond.
type Monitor struct {
	origin  time.Time
	connect func(address string) bool
	tasks   sync.WaitGroup

	mu     sync.Mutex
	paths  map[Path]*path
	probes map[string]*hostProbe // by address
}

// NewMonitor returns a Monitor. connect reports whether an address accepts a connection, and must apply its own timeout; see Connect.
func NewMonitor(connect func(address string) bool) *Monitor {
	return &Monitor{origin: time.Now(), connect: connect, paths: map[Path]*path{}, probes: map[string]*hostProbe{}}
}

// Wait waits for the goroutines that the Monitor started.
func (m *Monitor) Wait() { m.tasks.Wait() }

// clock converts a time to nanoseconds that can be stored atomically. The present is never 0.
func (m *Monitor) clock(t time.Time) int64 { return int64(t.Sub(m.origin)) + 1 }

func (m *Monitor) now() int64 { return int64(time.Since(m.origin)) + 1 }

// Watch returns the state of a connection to which this side assigns no new work, such as an accepted one. It needs no Close. The
// socket must use dial.KeepAlive.
func (m *Monitor) Watch(socket Socket) *Link {
	return &Link{monitor: m, socket: socket, nextPoll: m.now() + int64(pollInterval)}
}

// WatchDialed is like Watch, for a new connection that may be pooled. Call Close on the result.
func (m *Monitor) WatchDialed(socket Socket, key Path) *Link {
	m.mu.Lock()
	defer m.mu.Unlock()

	shared := m.paths[key]
	if shared == nil {
		shared = &path{key: key}
		m.paths[key] = shared
	}

	shared.links++

	link := m.Watch(socket)
	link.path = shared
	link.cleared.Store(shared.doubted.Load())

	return link
}

func (m *Monitor) release(shared *path) {
	m.mu.Lock()
	defer m.mu.Unlock()

	shared.links--
	if shared.links == 0 {
		delete(m.paths, shared.key)
	}
}

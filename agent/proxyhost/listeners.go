package proxyhost

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net/netip"
	"os"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/meshd/meshd/agent/netns"
	"github.com/meshd/meshd/agent/procnet"
	"github.com/meshd/meshd/internal/listdiff"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/listen"
)

const (
	// holderInterval is how often the agent looks up which processes are occupying its ports.
	holderInterval = 3 * time.Second
	// holderDelay is how long a port must be occupied before its holder is looked up. A running proxy
	// already holds its ports, and needs a moment to connect to a new agent.
	holderDelay = time.Second
)

// errProxyOpens is the state of every socket on Windows until mesh-proxy has it.
var errProxyOpens = errors.New("mesh-proxy has not opened the listener: check that it is running, and see its log")

// ListenerStatus is the state of one listening socket of the plan.
type ListenerStatus struct {
	Name    string `json:"name"`
	Address string `json:"address"`
	// Open is set if the agent holds the socket and passes it to the proxy.
	Open bool `json:"open"`
	// Held is set if one of our proxies opened the socket or received it from a previous agent. The socket
	// is serving, and the agent takes it over when the proxy restarts.
	Held bool `json:"held,omitzero"`
	// Waiting explains why the socket can't be opened, and which process holds the port.
	Waiting string    `json:"waiting,omitempty"`
	Since   time.Time `json:"since"`

	inUse bool // another process holds the port, and should be identified
}

// sockets are the listening sockets of the host's proxy, by listener name. Only one goroutine uses them.
type sockets struct {
	log    *slog.Logger
	open   map[string]*os.File
	status map[string]ListenerStatus // includes sockets that can't be opened
	local  map[string]string         // listener names by proxy.Listener.LocalSocket
	// listeners come from the last update, and missing are the ones that have no socket.
	listeners []proxy.Listener
	missing   map[string]proxy.Listener
	// networks returns the plan's networks, by name.
	networks func() map[string]netns.Namespace
	// metrics is the address of mesh-proxy's metrics endpoint.
	metrics string
}

func newSockets(log *slog.Logger, metrics string) sockets {
	return sockets{
		log: log, metrics: metrics, open: map[string]*os.File{}, status: map[string]ListenerStatus{},
		local: map[string]string{}, missing: map[string]proxy.Listener{},
	}
}

// update opens the plan's listeners, which are sorted, and closes all others. It takes over the sockets that a proxy already holds
// instead of reopening them: offered returns a duplicate of one, or nil. proxies are the PIDs of our proxies. update reports whether any
// socket or status may have changed.
func (s *sockets) update(ctx context.Context, listeners []proxy.Listener, offered func(name string) *os.File, proxies []int) (changed bool) {
	var before, after []*proxy.Listener

	for old, l := range listdiff.Sorted(s.listeners, listeners, compareListeners) {
		before, after = append(before, old), append(after, l)
	}

	s.listeners = listeners
	s.handOver(before, after)

	for i, old := range before {
		if old != nil && (after[i] == nil || after[i].Address != old.Address) {
			s.remove(old.Name)
		}

		if l := after[i]; l != nil {
			s.missing[l.Name] = *l
		}
	}

	changed = len(before)+len(s.missing) > 0

	for _, name := range slices.Sorted(maps.Keys(s.missing)) {
		l := s.missing[name]

		if s.open[name] == nil {
			if err := s.acquire(ctx, l, offered(name)); err != nil {
				s.fail(l, err, proxies)
				continue
			}
		}

		delete(s.missing, name)

		if err := listen.SetMode(l); err != nil {
			s.log.WarnContext(ctx, "cannot set the permissions of a listener socket", slog.String("listener", name), slog.Any("error", err))
		}
	}

	return changed
}

func compareListeners(a, b *proxy.Listener) int { return strings.Compare(a.Name, b.Name) }

func (s *sockets) remove(name string) {
	if f := s.open[name]; f != nil {
		listen.Remove(f)
	}

	delete(s.open, name)
	delete(s.status, name)
	delete(s.missing, name)
}

// acquire gives a listener the offered socket if that fits, and opens one otherwise. offered may be nil.
func (s *sockets) acquire(ctx context.Context, l proxy.Listener, offered *os.File) error {
	socket := offered

	if offered == nil || l.Kind != proxy.ListenSeed && !listen.BoundTo(offered, l.Address) {
		if offered != nil {
			_ = offered.Close()
		}

		var err error
		if socket, err = s.listen(ctx, l); err != nil {
			return err
		}
	}

	if _, waited := s.status[l.Name]; waited {
		s.log.InfoContext(ctx, "listener is now open", slog.String("listener", l.Name), slog.String("address", l.Address))
	}

	s.open[l.Name] = socket
	s.status[l.Name] = ListenerStatus{Name: l.Name, Address: l.Address, Open: true, Since: time.Now()}

	return nil
}

func (s *sockets) listen(ctx context.Context, l proxy.Listener) (*os.File, error) {
	if !listen.Passable {
		return nil, errProxyOpens
	}
	var network netns.Namespace
	if l.Network != "" {
		network = s.networks()[l.Network]
	}
	if network.Name() != l.Network {
		return nil, netns.ErrGone
	}
	return netns.In(network, func() (*os.File, error) { return listen.Open(ctx, l) })
}

// fail records why a socket can't be opened. Finding the process that holds the port is slow, so it is left to findHolders.
func (s *sockets) fail(l proxy.Listener, err error, proxies []int) {
	st := ListenerStatus{Name: l.Name, Address: l.Address, Since: time.Now(), Waiting: err.Error()}
	switch address, perr := parseListen(l.Address); {
	case perr != nil || l.Kind.Datagrams() || l.Network != "":
	case s.overlapsMetrics(address): // the proxy holds this port, but not for the listener
		st.Waiting = fmt.Sprintf("mesh-proxy serves its metrics on %s: use another port", s.metrics)
	case !listen.Passable:
		st.Held, st.inUse = openedBy(proxies, address)
	case errors.Is(err, syscall.EADDRINUSE):
		st.inUse = len(proxies) == 0 || procnet.HolderOf(address, proxies).PID == 0
		st.Held = !st.inUse
	}
	if st.Held {
		st.Waiting = ""
	}
	if before, ok := s.status[l.Name]; !ok || before.Waiting != st.Waiting || before.Held != st.Held {
		s.status[l.Name] = st
	}
}

// overlapsMetrics reports whether an address conflicts with mesh-proxy's metrics endpoint, which is always on loopback.
func (s *sockets) overlapsMetrics(address netip.AddrPort) bool {
	metrics, err := netip.ParseAddrPort(strings.Replace(s.metrics, "localhost", "127.0.0.1", 1))
	if err != nil || metrics.Port() != address.Port() {
		return false
	}

	return address.Addr().IsUnspecified() || address.Addr().Unmap() == metrics.Addr().Unmap()
}

// openedBy reports whether a proxy or another process is listening on an address. A socket whose owner
// the system doesn't report is attributed to the proxy.
func openedBy(proxies []int, address netip.AddrPort) (ours, others bool) {
	if pid := procnet.HolderOf(address, nil).PID; pid != 0 {
		ours = slices.Contains(proxies, pid)
		return ours, !ours
	}
	all, _ := procnet.Scan() // if the scan fails, assume that nothing is listening
	return len(proxies) > 0 && slices.ContainsFunc(all, func(s procnet.Socket) bool { return s.Address.Port() == address.Port() }), false
}

// justFailed reports whether a socket has only just failed to open. In a new network, the loopback address appears just before
// the application starts, and our proxy needs a moment to release the port of a workload that has exited.
func (s *sockets) justFailed() bool {
	for name := range s.missing {
		if l := s.status[name]; (listen.Passable || !l.Held) && !l.inUse && time.Since(l.Since) < SocketRetry {
			return true
		}
	}

	return false
}

// list returns the state of every socket, sorted by name.
func (s *sockets) list() []ListenerStatus {
	all := slices.Grow([]ListenerStatus(nil), len(s.listeners))
	for i := range s.listeners {
		all = append(all, s.status[s.listeners[i].Name])
	}

	return all
}

// close closes the sockets. It doesn't unlink Unix sockets, because the proxy is still serving on them.
func (s *sockets) close() {
	for _, f := range s.open {
		_ = f.Close()
	}
}

// findHolders finds the processes that are occupying the plan's ports. It reports whether any listener is waiting for its port.
func (m *Manager) findHolders(ctx context.Context) (waiting bool) {
	m.mu.Lock()
	listeners, before := m.state.Listeners, m.holders
	m.mu.Unlock()
	holders := map[string]string{}
	for _, l := range listeners {
		waiting = waiting || !l.Open && !l.Held
		if l.Open || l.Held || time.Since(l.Since) < holderDelay {
			continue
		}
		cause := l.Waiting
		if address, err := parseListen(l.Address); err == nil && l.inUse {
			cause = fmt.Sprintf("%s is in use by %s", l.Address, procnet.HolderOf(address, nil))
		}
		holders[l.Name] = cause
		if before[l.Name] != cause {
			m.cfg.Log.ErrorContext(ctx, "cannot open a listener; retrying", slog.String("listener", l.Name), slog.String("cause", cause))
		}
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.holders = holders
	return waiting
}

// Listeners returns the state of the listening sockets, including the processes that are occupying ports.
// The result must not be modified.
func (m *Manager) Listeners() []ListenerStatus {
	m.mu.Lock()
	defer m.mu.Unlock()
	if len(m.holders) == 0 {
		return m.state.Listeners
	}

	all := slices.Clone(m.state.Listeners)
	for i, l := range all {
		if cause, ok := m.holders[l.Name]; ok && l.Waiting != "" {
			all[i].Waiting = cause
		}
	}
	return all
}

// parseListen parses a listener's address. An empty host means the unspecified address.
func parseListen(address string) (netip.AddrPort, error) {
	if strings.HasPrefix(address, ":") {
		address = "[::]" + address
	}
	return netip.ParseAddrPort(address)
}

package feed

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"net/netip"
	"os"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/internal/delta"
	"github.com/meshd/meshd/proxy/listen"
	"github.com/meshd/meshd/proxy/synhold"
	"github.com/meshd/meshd/proxy/tracing"
)

const (
	// helloTimeout bounds how long a new session may stay silent.
	helloTimeout = 5 * time.Second
	// maxSessions bounds the sessions at a time: a host has few proxies.
	maxSessions = 256
)

// ErrPeer is wrapped when a process that isn't allowed to use the feed connects.
var ErrPeer = errors.New("client is not allowed to use the feed socket")

// ServerConfig configures a Server.
type ServerConfig struct {
	// Log is required.
	Log *slog.Logger
	// Proxy, if set, is the only proxy ID: every process is assigned to it, whatever ID it reports. Both sides default to the host name,
	// which may change between their starts, and a process that receives no updates would keep enforcing its last plan.
	Proxy string
	// Store, if set, keeps the list of proxy processes, so that a restarted agent waits for those that don't reconnect.
	Store Store
	// AllowUID says which users may connect, besides root and our own. nil allows no others.
	AllowUID func(uid uint32) bool
	// Identify adds to a proxy's information about a process. If nil, such queries are rejected. It is called concurrently.
	Identify func(proxy.Process) proxy.Process
	// Take receives spans and durations. If nil, they are rejected. It is called concurrently, and must not block.
	Take func(*tracing.Batch) tracing.Receipt
	// Want subscribes to a destination, or returns why it can't. If nil, such queries are rejected. It is called concurrently.
	Want func(proxy.Want) error
	// Roles reports the roles of local instances. If nil, such queries are rejected. It is called concurrently.
	Roles func(proxy.RoleQuery) proxy.RoleStatus
	// Hold grants a lease for a network, which the Server then owns. If nil, such queries are rejected. It is called concurrently.
	Hold func(network string) (lease synhold.Lease, granted bool)
	// PushBack handles a PushBack, whose fields it must validate. If nil, they are ignored. It is called concurrently, and must not block.
	PushBack func(listener string, dialed netip.AddrPort)
	// Lost receives the losses that proxies report. HungUp receives the last status of a process that closed its session without a
	// Bye, as when it crashes. Both may be nil, are called concurrently, and must not block or call the Server.
	Lost   func(proxy.Loss)
	HungUp func(ProxyStatus)
}

// Server is the agent's end of the feed. Its methods are safe for concurrent use. Only Run, Restart and Ask block on proxies.
type Server struct {
	cfg ServerConfig

	// encoding serializes plan changes without blocking sessions, and guards encoded. Take it before mu.
	encoding sync.Mutex
	encoded  map[string]delta.Plan // by proxy: the last plan of SetPlanFrom

	mu       sync.Mutex
	wanted   map[string]*wanted
	sessions map[*session]struct{}
	guests   []*Guest
	changed  chan struct{}
	seq      uint64
	queries  map[uint64]*openQuery
	restarts map[uint64]*openRestart

	processes map[string]*process // by Hello.Session
	unsaved   chan struct{}       // capacity 1; signals a change to processes
	incidents []incident
	stopped   bool // see Stopped

	rejectedUID uint32
	rejectedAt  time.Time
}

// wanted is the desired state of one proxy.
type wanted struct {
	planSeq  uint64 // 0: no plan yet
	position catalog.Position
	origin   Origin
	parts    delta.Parts
	keysSet  bool
	keys     map[spiffe.ID]heldKey
	// passed are the sockets of SetSockets; offered are those that the proxy has opened itself and passed to the agent.
	passed, offered map[string]heldSocket
	// version counts the changes to keys, passed and offered.
	version      uint64
	socketNames  []string // caches sortedSockets; nil after a change
	certificates bundleSet
	// delivery is nil until Newest builds it from the plan and the keys.
	delivery *Delivery
}

type heldKey struct {
	leaf     *ca.Leaf
	key      Key
	hash     string
	notAfter time.Time
}

type heldSocket struct {
	source *os.File // the argument of SetSockets that file duplicates, if any
	file   *os.File
	cookie uint64
}

// ProxyStatus is the state of one proxy process.
type ProxyStatus struct {
	Proxy        string           `json:"proxy"`
	Session      string           `json:"session"`
	PID          int              `json:"pid"`
	UID          uint32           `json:"uid"`
	Version      string           `json:"version"`
	FeatureLevel int              `json:"feature_level"`
	State        State            `json:"state"`
	Since        time.Time        `json:"since"`
	Wanted       catalog.Position `json:"wanted"`  // of the plan that it should have
	Applied      catalog.Position `json:"applied"` // of the plan in force
	// Program is empty for mesh-proxy. Other proxies report no connection counts; see Guest.
	Program string `json:"program,omitempty"`
	// Disconnected is set for an old process that is running, but receives no plans. The other fields are from its last report.
	Disconnected bool `json:"disconnected,omitempty"`
	// Unresponsive is set for an old process that the server will kill unless it recovers.
	Unresponsive bool `json:"-"`
	// Current is set if the process runs the latest plan. Positions can't show that, because a host-local change doesn't advance them.
	Current bool `json:"-"`
	// KeepsCachedPlan is set for a process that is too old to be sent a plan, but has certificates and so a plan of its own. Applied is
	// zero if it attached before it loaded that plan.
	KeepsCachedPlan bool `json:"-"`
	// Origin is the origin of the current plan. It is zero until the process accepts a plan in this session, and during a Mismatch.
	Origin Origin `json:"-"`
	// Mismatch, if not empty, is why the process doesn't run the plan that it has accepted.
	Mismatch string `json:"mismatch,omitempty"`
	// Refused, if not empty, is why it did not accept the plan of RefusedPosition. The next plan that it accepts clears it.
	// It is also set for a process that is too old to be sent a plan.
	Refused         string           `json:"refused,omitempty"`
	RefusedPosition catalog.Position `json:"refused_position,omitzero"`
	// Closed counts the connections and streams that plan changes have closed in this session.
	Closed uint64 `json:"closed"`
	// Open is how many connections were open at the last report.
	Open int `json:"open"`
	// Leaving is how many connections depend on the plan's Leaving root.
	Leaving int `json:"leaving,omitempty"`
	// Problems are the process's current resource shortages and warnings.
	Problems []catalog.Problem `json:"-"`
	// Until is when a draining process closes its remaining connections; zero means never.
	Until time.Time `json:"until,omitzero"`
	Outlook
	// Sockets are the names of the listening sockets that it was given or offered, sorted. The list is shared, and must not be modified.
	Sockets []string `json:"sockets,omitempty"`
}

// NewServer returns a server that feeds nothing yet.
func NewServer(cfg ServerConfig) *Server {
	return &Server{
		cfg:      cfg,
		encoded:  map[string]delta.Plan{},
		wanted:   map[string]*wanted{},
		sessions: map[*session]struct{}{},
		changed:  make(chan struct{}),
		queries:  map[uint64]*openQuery{},
		restarts: map[uint64]*openRestart{},

		processes: map[string]*process{},
		unsaved:   make(chan struct{}, 1),
	}
}

// Run accepts sessions on l, which system.Listen has opened, and closes it at the end. It blocks until ctx ends, and returns nil when all sessions
// and goroutines have ended. The plans, keys and sockets stay, so Run may be called again.
func (s *Server) Run(ctx context.Context, l net.Listener) error {
	g, ctx := errgroup.WithContext(ctx)
	stop := context.AfterFunc(ctx, func() { _ = l.Close() })
	defer stop()

	if s.cfg.Store != nil {
		saved := s.loadProcesses(ctx)

		g.Go(func() error {
			s.saveProcesses(ctx, saved)
			return nil
		})
	}

	g.Go(func() error {
		s.watchProcesses(ctx)
		return nil
	})
	g.Go(func() error {
		for {
			nc, err := l.Accept()
			if ctx.Err() != nil {
				if err == nil {
					_ = nc.Close()
				}
				return nil
			}
			if err != nil {
				return fmt.Errorf("accept a proxy connection on %s: %w", l.Addr(), err)
			}
			g.Go(func() error {
				s.serve(ctx, nc)
				return nil
			})
		}
	})
	return g.Wait()
}

// Close closes the sockets that the server holds. Call it after Run, if the proxies need not keep their ports.
func (s *Server) Close() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, p := range s.processes {
		s.untrack(p)
	}
	var errs []error
	for _, w := range s.wanted {
		w.socketNames = nil
		for _, sockets := range []map[string]heldSocket{w.passed, w.offered} {
			for name, held := range sockets {
				errs = append(errs, held.file.Close())
				delete(sockets, name)
			}
		}
	}
	return errors.Join(errs...)
}

// SetPlan sets the plan of every process of the proxy, whether it is connected now or later. It keeps no reference to cfg, and does not
// validate it: the proxy does. If the plan can't be sent, SetPlan returns an error, and the old plan stays.
func (s *Server) SetPlan(proxyID string, cfg proxy.Config) error {
	parts, err := proxy.Split(cfg)
	if err != nil {
		return fmt.Errorf("configure proxy %s: %w", proxyID, err)
	}

	return s.publish(proxyID, delta.Parts{}.With(parts, nil), cfg.Position, Origin{})
}

// SetPlanFrom is like SetPlan, but records an Origin and returns the error of cfg.Validate. It only processes what differs from the
// previous call, so the caller must never modify cfg or anything that it points to.
func (s *Server) SetPlanFrom(proxyID string, cfg proxy.Config, origin Origin) error {
	s.encoding.Lock()
	defer s.encoding.Unlock()

	plan, err := s.encoded[proxyID].Encode(cfg)
	if err != nil {
		return err
	}

	s.encoded[proxyID] = plan

	return s.publish(proxyID, plan.Parts, cfg.Position, origin)
}

// ValidateAfter returns the same as next.Validate, but checks only what differs from a valid plan.
func ValidateAfter(valid, next proxy.Config) error { return delta.Validate(valid, next) }

func (s *Server) publish(proxyID string, parts delta.Parts, position catalog.Position, origin Origin) error {
	s.mu.Lock()
	defer s.mu.Unlock()

	w := s.want(proxyID)

	changed, _ := w.parts.Diff(parts)
	for _, p := range changed {
		if len(p.JSON) > MaxPart {
			return fmt.Errorf("configure proxy %s: part %s is too large (%d bytes, maximum %d)", proxyID, p.Key(), len(p.JSON), MaxPart)
		}
	}

	s.seq++
	w.planSeq, w.position, w.origin, w.parts, w.delivery = s.seq, position, origin, parts, nil
	s.wake(proxyID)
	s.announce()
	return nil
}

// SetKeys replaces the proxy's leaf certificates, one per identity.
func (s *Server) SetKeys(proxyID string, leaves []*ca.Leaf) error {
	s.mu.Lock()
	before := s.want(proxyID).keys // never modified
	s.mu.Unlock()

	keys := make(map[spiffe.ID]heldKey, len(leaves))
	for _, leaf := range leaves {
		if held := before[leaf.ID()]; held.leaf == leaf {
			keys[leaf.ID()] = held
			continue
		}
		k, err := keyOf(leaf)
		if err != nil {
			return fmt.Errorf("set keys for proxy %s: %w", proxyID, err)
		}
		keys[k.ID] = heldKey{leaf: leaf, key: k, hash: k.hash(), notAfter: leaf.NotAfter()}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	w := s.want(proxyID)
	w.keys, w.keysSet, w.delivery = keys, true, nil
	w.version++
	for sess := range s.sessions {
		if sess.refusal != nil && sess.status.Proxy == proxyID {
			sess.refusal.noteExpiries(sess.keys, keys)
		}
	}
	s.wake(proxyID)
	s.announce()
	return nil
}

// SetSockets sets all the listening sockets that are passed to the proxy, by listener name. A socket that was passed before and is not
// among them is closed on both sides. The server duplicates the files; the caller still owns them. Sockets that the proxy opened itself
// stay, unless sockets has the same name.
func (s *Server) SetSockets(proxyID string, sockets map[string]*os.File) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	w := s.want(proxyID)
	next := make(map[string]heldSocket, len(sockets))
	var fresh []*os.File
	for name, file := range sockets {
		if held := w.passed[name]; held.source == file {
			next[name] = held
			continue
		}

		cookie, err := listen.Cookie(file)
		if err != nil {
			closeFiles(fresh)
			return fmt.Errorf("set socket %s for proxy %s: %w", name, proxyID, err)
		}
		if held, ok := w.passed[name]; ok && held.cookie == cookie {
			held.source = file
			next[name] = held
			continue
		}
		dup, err := listen.Duplicate(file)
		if err != nil {
			closeFiles(fresh)
			return fmt.Errorf("set socket %s for proxy %s: %w", name, proxyID, err)
		}
		fresh = append(fresh, dup)
		next[name] = heldSocket{source: file, file: dup, cookie: cookie}
	}
	for name, held := range w.passed {
		if next[name].file != held.file {
			_ = held.file.Close()
		}
	}
	for name, held := range w.offered {
		if _, ok := next[name]; ok {
			_ = held.file.Close()
			delete(w.offered, name)
		}
	}
	w.passed = next
	w.version++
	w.socketNames = nil
	s.wake(proxyID)
	s.announce()
	return nil
}

// Socket is like Sockets for one listener, and returns nil if it has none. An agent that starts takes it over instead of opening its own.
func (s *Server) Socket(proxyID, name string) (*os.File, error) {
	s.mu.Lock()
	defer s.mu.Unlock()

	w := s.want(proxyID)

	held := cmp.Or(w.offered[name].file, w.passed[name].file)
	if held == nil {
		return nil, nil
	}

	dup, err := listen.Duplicate(held)
	if err != nil {
		return nil, fmt.Errorf("retrieve socket %s for proxy %s: %w", name, proxyID, err)
	}

	return dup, nil
}

// Sockets returns duplicates of all sockets of the proxy: those that were set, and those that it has opened itself while there was no agent.
// The caller owns them.
func (s *Server) Sockets(proxyID string) (map[string]*os.File, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	out := map[string]*os.File{}
	w := s.want(proxyID)
	for _, sockets := range []map[string]heldSocket{w.offered, w.passed} {
		for name, held := range sockets {
			if out[name] != nil {
				continue
			}
			dup, err := listen.Duplicate(held.file)
			if err != nil {
				closeFiles(slices.Collect(maps.Values(out)))
				return nil, fmt.Errorf("retrieve socket %s for proxy %s: %w", name, proxyID, err)
			}
			out[name] = dup
		}
	}
	return out, nil
}

// Status returns the state of every connected process and every old one, sorted by proxy and age.
func (s *Server) Status() []ProxyStatus {
	s.mu.Lock()
	defer s.mu.Unlock()
	out := make([]ProxyStatus, 0, len(s.sessions))
	for sess := range s.sessions {
		st := sess.status
		w := s.want(st.Proxy)
		if sess.refusal != nil {
			st.Refused, st.RefusedPosition = sess.refusal.message(st.Version), w.position
			st.KeepsCachedPlan = len(sess.keys) > 0
		}
		st.Wanted, st.Current = w.position, sess.answered == w.planSeq && st.Refused == ""
		st.Sockets = w.sortedSockets()
		st.Unresponsive = sess.process.silentChecks > reconnectChecks
		if closeBy := sess.process.closeBy; !closeBy.IsZero() && (st.Until.IsZero() || closeBy.Before(st.Until)) {
			st.Until = closeBy
		}
		out = append(out, st)
	}
	out = append(out, s.disconnectedStatus()...)
	out = append(out, s.guestStatus()...)
	slices.SortFunc(out, func(a, b ProxyStatus) int {
		return cmp.Or(cmp.Compare(a.Proxy, b.Proxy), a.Since.Compare(b.Since), cmp.Compare(a.Session, b.Session))
	})
	return out
}

// sortedSockets returns the names of all passed and offered sockets.
func (w *wanted) sortedSockets() []string {
	if w.socketNames == nil {
		names := slices.Concat(slices.Collect(maps.Keys(w.passed)), slices.Collect(maps.Keys(w.offered)))
		slices.Sort(names)
		w.socketNames = slices.Clip(slices.Compact(names))
	}

	return w.socketNames
}

// Stopped reports whether the last active process was told to stop, as opposed to having crashed, and no other has served since.
func (s *Server) Stopped() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.stopped
}

// Changed returns a channel that is closed when Status may have changed since the call.
func (s *Server) Changed() <-chan struct{} {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.changed
}

// want returns the entry of a proxy. s.mu is held, here and below.
func (s *Server) want(proxyID string) *wanted {
	w := s.wanted[proxyID]
	if w == nil {
		w = &wanted{offered: map[string]heldSocket{}}
		s.wanted[proxyID] = w
	}
	return w
}

func (s *Server) wake(proxyID string) {
	for sess := range s.sessions {
		if sess.status.Proxy == proxyID {
			sess.wake()
		}
	}
}

func (s *Server) announce() {
	close(s.changed)
	s.changed = make(chan struct{})
}

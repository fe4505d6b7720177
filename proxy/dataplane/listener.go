package dataplane

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/datagram"
	"github.com/meshd/meshd/proxy/dial"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/internal/delivery"
	"github.com/meshd/meshd/proxy/internal/share"
	"github.com/meshd/meshd/proxy/listen"
	"github.com/meshd/meshd/proxy/metrics"
	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/proxy/synhold"
)

// acceptPause is how long accepting pauses after an error such as "too many open files".
const acceptPause = 20 * time.Millisecond

// listenerKind defines how a kind of listener handles its connections.
type listenerKind struct {
	direction flow.Direction
	serve     serveFunc
}

// A serveFunc serves one connection until it is over, closes it, and calls done. It may leave that to another goroutine. listener is the
// name of the listener.
type serveFunc func(ctx context.Context, nc *sock.Conn, listener string, done func())

// blocking adapts a method that returns when the connection is closed. It takes a method expression because a method value would add
// a frame to the stack of every connection.
func blocking(p *Plane, serve func(*Plane, context.Context, *sock.Conn, string)) serveFunc {
	return func(ctx context.Context, nc *sock.Conn, listener string, done func()) {
		defer done()
		serve(p, ctx, nc, listener)
	}
}

// listenerKinds is the table of kinds. A new kind is a row here and a file with its serve function.
func (p *Plane) listenerKinds() map[proxy.ListenerKind]listenerKind {
	return map[proxy.ListenerKind]listenerKind{
		proxy.ListenRelay:    {flow.Inbound, blocking(p, (*Plane).serveRelay)},
		proxy.ListenMesh:     {flow.Inbound, p.serveMesh},
		proxy.ListenGateway:  {flow.Outbound, blocking(p, (*Plane).serveIngress)},
		proxy.ListenUpstream: {flow.Outbound, p.serveUpstream},
		proxy.ListenForward:  {flow.Outbound, blocking(p, (*Plane).serveForward)},
		proxy.ListenGuarded:  {flow.Outbound, p.serveUpstream},
		proxy.ListenCaptured: {flow.Outbound, p.serveCaptured},
	}
}

// listeners owns the listening sockets and their accept loops, and counts the connections that they accepted.
type listeners struct {
	log       *slog.Logger
	metrics   *metrics.Metrics
	telemetry *telemetry
	plan      *activePlan
	shares    *share.Manager
	reclaimer *reclaimer
	activity  *activity
	intake    *intake
	successor bool // see Config.Successor
	kinds     map[proxy.ListenerKind]listenerKind
	receive   func(context.Context, *listener, *datagram.Socket) // serves a UDP listener until it is closed

	accepting sync.WaitGroup // the accept loops
	serving   sync.WaitGroup // the accepted connections
	accepted  atomic.Int64   // how many of them are still open

	mu      sync.RWMutex // accept loops never take it, and channels and kept links only read
	byName  map[string]*listener
	spawn   func(*listener) // starts an accept loop; nil before start
	closed  bool
	updates uint64
}

// listener is one socket that connections are accepted from.
type listener struct {
	listenerKind
	name     string
	kind     proxy.ListenerKind
	cookie   uint64
	given    *os.File // what update was last given for the socket; guarded by listeners.mu
	wantedAt uint64   // the last value of listeners.updates whose plan had it; likewise
	opened   time.Time
	ln       net.Listener              // TCP or, for an upstream, unix
	source   atomic.Pointer[spiffe.ID] // the service that owns it; zero for the mesh port
	permits  share.Listener
	queue    acceptQueue
	gate     atomic.Pointer[synhold.Gate] // the latest one that held its SYNs, or nil

	nextScan time.Time // see reclaimer.closeAbandonedOf
}

// start begins accepting, on the current listeners and on those that later plans add.
func (ls *listeners) start(ctx context.Context) {
	ls.mu.Lock()
	defer ls.mu.Unlock()
	ls.spawn = func(l *listener) { ls.accepting.Go(func() { ls.accept(ctx, l) }) }
	for _, l := range ls.byName {
		ls.spawn(l)
	}
}

// update opens and closes listeners to match a plan. It does nothing after close.
func (ls *listeners) update(ctx context.Context, wanted []proxy.Listener, sockets map[string]*os.File) {
	ls.mu.Lock()
	defer ls.mu.Unlock()
	if ls.closed {
		return
	}
	ls.updates++
	for i := range wanted {
		want := &wanted[i]
		if want.Kind == proxy.ListenSeed {
			continue // see appdial.Networks
		}
		file := sockets[want.Name]
		have := ls.byName[want.Name]
		if have != nil {
			have.wantedAt = ls.updates
		}
		if have != nil && file != nil && have.given == file && have.kind == want.Kind && *have.source.Load() == want.Source {
			continue
		}
		if have != nil {
			have.source.Store(new(want.Source))
		}
		if file == nil {
			if have == nil {
				ls.log.LogAttrs(ctx, slog.LevelWarn, "listener is waiting for its socket", slog.String("listener", want.Name))
			}
			continue
		}
		cookie, err := listen.Cookie(file)
		if err == nil && have != nil && have.cookie == cookie && have.kind == want.Kind {
			have.given = file
			continue
		}
		var l *listener
		if err == nil {
			l, err = newListener(*want, ls.kinds[want.Kind], file, cookie) //nolint:contextcheck,nolintlint // only Windows binds here, which doesn't block
		}
		if err != nil {
			ls.log.LogAttrs(ctx, slog.LevelError, "cannot use the listener's socket", slog.String("listener", want.Name), slog.Any("error", err))
			continue
		}
		if have != nil {
			have.close()
		}
		l.given, l.wantedAt = file, ls.updates
		ls.byName[want.Name] = l
		if ls.spawn != nil {
			ls.spawn(l)
		}
	}
	for name, l := range ls.byName {
		if l.wantedAt != ls.updates {
			ls.discardBacklog(ctx, l)
			l.close()
			delete(ls.byName, name)
		}
	}
}

// discardBacklog accounts for the connections that backpressure has left in the kernel, when their listener is removed.
func (ls *listeners) discardBacklog(ctx context.Context, l *listener) {
	socket, ok := l.ln.(interface{ File() (*os.File, error) })
	if !ok || !l.queue.blocked.Load() {
		return
	}

	count := 0
	if file, err := socket.File(); err == nil { // otherwise, the number is unknown
		count = listen.ResetQueue(file)
		_ = file.Close()
	}

	ls.metrics.Refused.WithLabelValues(string(l.direction), string(ReasonRemoved)).Add(float64(count))
	ls.log.LogAttrs(ctx, slog.LevelWarn, "removed a listener with waiting connections; data that their clients have sent is lost",
		slog.String("listener", l.name), slog.Int("count", count))

	if l.direction == flow.Outbound { // other proxies see the reset
		ls.telemetry.queueLost(l, ReasonRemoved, count)
	}
}

func newListener(want proxy.Listener, kind listenerKind, file *os.File, cookie uint64) (*listener, error) {
	ln, err := fileListener(want.Kind, file)
	if err != nil {
		return nil, fmt.Errorf("listen on %s: %w", want.Address, err)
	}
	if !listen.BoundTo(file, want.Address) {
		_ = ln.Close()
		return nil, fmt.Errorf("listen on %s: the socket is bound to %s", want.Address, ln.Addr())
	}

	l := &listener{listenerKind: kind, name: want.Name, kind: want.Kind, cookie: cookie, ln: ln, opened: time.Now()}
	l.permits = share.Listener{
		Name: want.Name, Inbound: kind.direction == flow.Inbound, Mesh: want.Kind == proxy.ListenMesh,
		Unmeasured: want.Kind == proxy.ListenRelay, // a mesh gateway's connections aren't in the table
	}
	l.source.Store(new(want.Source))
	listen.SetBacklog(ln, listen.MaxBacklog) // a process that crashed may have shortened it

	return l, nil
}

func (l *listener) close() {
	l.queue.close(l.ln)
	_ = l.ln.Close()
}

// close closes all listeners permanently. Their connections stay open.
func (ls *listeners) close() {
	ls.mu.Lock()
	defer ls.mu.Unlock()
	ls.closed = true
	for _, l := range ls.byName {
		l.close()
	}
	clear(ls.byName)
}

// export adds a duplicate of each socket to out.
func (ls *listeners) export(out map[string]*os.File) error {
	ls.mu.Lock()
	defer ls.mu.Unlock()
	for name, l := range ls.byName {
		err := errors.ErrUnsupported
		if socket, ok := l.ln.(interface{ File() (*os.File, error) }); ok {
			out[name], err = socket.File()
		}
		if err != nil {
			return fmt.Errorf("duplicate the socket for listener %s: %w", name, err)
		}
	}
	return nil
}

func (ls *listeners) accept(ctx context.Context, l *listener) {
	if udp, ok := l.ln.(datagramSocket); ok {
		ls.receive(ctx, l, udp.Socket)
		return
	}
	overload := ls.metrics.Refused.WithLabelValues(string(l.direction), string(ReasonOverload))
	inherited := !ls.successor // the socket's queue may have filled while no process was serving it

	for {
		nc, err := l.ln.Accept()
		if errors.Is(err, net.ErrClosed) {
			return
		}
		if err != nil {
			ls.acceptFailed(ctx, l, err)
			select {
			case <-time.After(acceptPause):
				continue
			case <-ctx.Done():
				return
			}
		}

		client, ok := nc.(*sock.Conn)
		if !ok {
			stream, _ := nc.(sock.Stream) // the sockets of package net are streams
			client = sock.New(stream)
		}

		if l.claimed(client) {
			continue
		}

		if l.direction == flow.Outbound {
			ls.intake.pushBack(ctx, l, client)
		}

		inherited = inherited && l.predates(client)
		if inherited && l.direction == flow.Outbound && ls.discardAbandoned(l, client) {
			continue
		}

		p := ls.reserve(l)
		p.Inherited = inherited
		done := func() { ls.release(p) }

		if !ls.admit(ctx, l, p, client) {
			done()
			overload.Inc()
			sock.Reset(client)
			continue
		}

		serve := func() {
			growStack(false)

			client.StartKeepAlive()
			l.serve(context.WithValue(ctx, permitKey{}, p), client, l.name, done)
		}

		if l.direction == flow.Inbound { // callers' proxies pace their links
			go serve()
			continue
		}

		ls.intake.start(l, client, p, serve)
	}
}

// predates reports whether a connection was established before this process had the listener.
func (l *listener) predates(client *sock.Conn) bool {
	const kernelTick = 10 * time.Millisecond // at most; the kernel's times can be that much too long

	return client.AckState().SinceSent > time.Since(l.opened)+kernelTick
}

// discardAbandoned drops a call if its client timed out while no process was running. It has probably retried, so the call must not run.
func (ls *listeners) discardAbandoned(l *listener, client *sock.Conn) (dropped bool) {
	state := delivery.Conn{Conn: client}.State()
	if !state.Abandoned() {
		return false
	}

	sock.Reset(client)
	ls.metrics.Refused.WithLabelValues(string(l.direction), string(ReasonClientGone)).Inc()

	if !state.HTTP {
		ls.telemetry.queueLost(l, ReasonClientGone, 1)
	}

	return true
}

// keepAliveOf returns the keepalive settings of the connections that a kind of listener accepts.
func keepAliveOf(kind proxy.ListenerKind) net.KeepAliveConfig {
	if kind == proxy.ListenGateway { // the slower defaults of package net, because a phone may be unreachable for a while
		return net.KeepAliveConfig{Enable: true, Idle: 15 * time.Second, Interval: 15 * time.Second, Count: 9}
	}

	return dial.KeepAlive()
}

func (ls *listeners) acceptFailed(ctx context.Context, l *listener, err error) {
	lacking := share.Exhausted(err)
	if lacking == "" {
		ls.log.LogAttrs(ctx, slog.LevelWarn, "accept failed", slog.String("listener", l.name), slog.Any("error", err))
		return
	}

	ls.shares.Reporter.Report(lacking, share.User{}, err.Error())
	ls.reclaimer.TrimPools(0)
}

// admit charges a new connection to its listener's service, and returns false if it must be reset. A connection to the mesh port is
// charged after its handshake.
func (ls *listeners) admit(ctx context.Context, l *listener, p *share.Permit, nc net.Conn) bool {
	if l.kind == proxy.ListenMesh {
		p.AwaitHandshake(nc, addrPort(nc.RemoteAddr()).Addr().String())
		return true
	}

	switch lacking := ls.charge(ctx, l, p); {
	case lacking == "":
	case l.kind == proxy.ListenGateway, l.kind == proxy.ListenRelay: // an explanation would cost a handshake with an unknown client
		ls.shares.Reporter.Report(lacking, p.User, "")
		return false
	default:
		p.Refuse(nc, lacking)
	}

	return true
}

// charge charges a connection to its listener's service, or returns the resource that the service lacks.
func (ls *listeners) charge(ctx context.Context, l *listener, p *share.Permit) share.Resource {
	source := *l.source.Load()
	p.User = share.User{Service: source, Caller: source}

	limit := int64(ls.plan.current().limits.Connections)
	if l.permits.Open.Load() > limit {
		ls.reclaimer.closeAbandonedOf(ctx, l)
	}

	if l.permits.Open.Load() > limit {
		return share.Connections
	}

	return p.Acquire(ctx, p.User)
}

// named returns an open listener, or nil.
func (ls *listeners) named(name string) *listener {
	ls.mu.RLock()
	defer ls.mu.RUnlock()

	return ls.byName[name]
}

// reserve counts a new connection on l, and returns its permit, which is still empty. Call release when the connection ends.
func (ls *listeners) reserve(l *listener) *share.Permit {
	ls.activity.touch()
	ls.accepted.Add(1)
	ls.serving.Add(1)

	return ls.shares.NewPermit(&l.permits)
}

func (ls *listeners) release(p *share.Permit) {
	p.Release()
	ls.accepted.Add(-1)
	ls.serving.Done()
}

// stackReserve is the frame size that makes the runtime allocate an 8 KiB stack, which connecting needs anyway.
const stackReserve = 4 << 10

// growStack grows the calling goroutine's stack in one step. Otherwise, it doubles several times deep inside a dial, and the runtime
// has to adjust every frame each time. Call it with false while the stack is shallow. The collector can still shrink the stack later.
//
//go:noinline
func growStack(use bool) {
	if use { // clearing the frame would touch all of its pages
		var frame [stackReserve]byte

		runtime.KeepAlive(&frame)
	}
}

type permitKey struct{}

// permitOf returns the permit of the accepted connection that ctx belongs to.
func permitOf(ctx context.Context) *share.Permit {
	p, _ := ctx.Value(permitKey{}).(*share.Permit)

	return p
}

package transport

import (
	"context"
	"crypto/tls"
	"errors"
	"log/slog"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/server/tlsmux"
)

const (
	// maxHandshakes limits unauthenticated connections. A new one evicts the oldest, so a slow client can't lock out a server, whose
	// handshake takes milliseconds.
	maxHandshakes = 64
	// maxConnections limits authenticated connections. A server needs about four.
	maxConnections = 512
	// refusalInterval is the minimum time between identical log messages about the same host.
	refusalInterval = time.Minute
	maxRefusals     = 256
)

// listener admits other servers, and passes their connections to Raft or to gRPC.
type listener struct {
	inner     net.Listener
	admission *ca.Admission
	id        string
	streams   *raftStreams
	grpc      *tlsmux.Listener
	log       *slog.Logger

	mu       sync.Mutex
	pending  []net.Conn             // in the handshake, oldest first
	open     map[*admitted]struct{} // authenticated
	ended    bool
	refusals map[string]time.Time // when each was logged last
}

func newListener(inner net.Listener, admission *ca.Admission, id string, s *raftStreams, log *slog.Logger) *listener {
	return &listener{
		inner: inner, admission: admission, id: id, streams: s, grpc: tlsmux.NewListener(inner.Addr()), log: log,
		open: map[*admitted]struct{}{}, refusals: map[string]time.Time{},
	}
}

// run accepts connections until ctx is done. It then waits for drained, which the caller must close, and closes all connections. If the
// listener fails, it returns an error immediately.
func (l *listener) run(ctx context.Context, drained <-chan struct{}) error {
	var group sync.WaitGroup
	err := tlsmux.Accept(ctx, l.inner, l.log, func(conn net.Conn) {
		l.begin(conn)
		group.Go(func() { l.handshake(ctx, conn) })
	})
	if err == nil {
		<-drained
	}
	l.end()
	group.Wait()
	return err
}

// begin registers an unauthenticated connection.
func (l *listener) begin(conn net.Conn) {
	tuneConnection(conn)
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.pending) >= maxHandshakes {
		_ = l.pending[0].Close() // its handshake fails
		l.pending = slices.Delete(l.pending, 0, 1)
	}
	l.pending = append(l.pending, conn)
}

// finish records that a handshake has finished.
func (l *listener) finish(conn net.Conn) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if i := slices.Index(l.pending, conn); i >= 0 {
		l.pending = slices.Delete(l.pending, i, i+1)
	}
}

// admit registers an authenticated connection, unless there are too many.
func (l *listener) admit(conn *tls.Conn) (*admitted, bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.ended || len(l.open) >= maxConnections {
		return nil, false
	}
	a := &admitted{Conn: conn, of: l}
	l.open[a] = struct{}{}
	return a, true
}

// end closes all connections.
func (l *listener) end() {
	l.mu.Lock()
	pending, open := l.pending, l.open
	l.pending, l.open, l.ended = nil, map[*admitted]struct{}{}, true
	l.mu.Unlock()
	for _, conn := range pending {
		_ = conn.Close() // its handshake fails
	}
	for conn := range open {
		_ = closeAbruptly(conn)
	}
}

func (l *listener) handshake(ctx context.Context, conn net.Conn) {
	ctx, cancel := context.WithTimeout(ctx, handshakeTimeout)
	defer cancel()
	secure := tls.Server(conn, l.admission.ServerConfig())
	err := secure.HandshakeContext(ctx)
	state := secure.ConnectionState()
	if err == nil && state.NegotiatedProtocol == ca.ALPNRaft {
		deadline, _ := ctx.Deadline()
		_ = conn.SetDeadline(deadline) // a closed connection fails below
		if _, err = secure.Write(appendGreeting(nil, l.id)); err == nil {
			err = conn.SetDeadline(time.Time{})
		}
	}
	l.finish(conn)
	if err != nil {
		l.logRefusal(ctx, conn, err)
		_ = conn.Close() // refused
		return
	}
	entry, ok := l.admit(secure)
	if !ok {
		l.log.WarnContext(ctx, "a server has too many connections open", slog.String("remote", conn.RemoteAddr().String()), slog.Int("limit", maxConnections))
		_ = conn.Close() // over the limit, or too late
		return
	}
	deliver := l.grpc.Deliver
	if state.NegotiatedProtocol == ca.ALPNRaft {
		id, _ := ca.PeerID(state) // the handshake has verified it
		if err := l.streams.check(ctx, id.Name); err != nil {
			// After a timeout, the other server must dial again instead of reusing this connection.
			if tooOld, ok := errors.AsType[*TooOldError](err); ok {
				refuseRaft(entry, tooOld)
			}
			_ = entry.Close() // refused, or too late
			return
		}
		deliver = l.streams.deliver
	}
	// The key may have been retired during the handshake. From here on, followKeys finds the connection.
	if !l.admission.Admits(state) || !deliver(ctx, entry) {
		_ = entry.Close() // its key is retired, or the server is stopping or has no transport
	}
}

// logRefusal logs why a host was rejected. It logs identical messages at most once a minute, because anyone can connect to this port at any
// rate.
func (l *listener) logRefusal(ctx context.Context, conn net.Conn, err error) {
	if errors.Is(ctx.Err(), context.Canceled) {
		return // this server is shutting down
	}
	host, _, splitErr := net.SplitHostPort(conn.RemoteAddr().String())
	if splitErr != nil {
		host = conn.RemoteAddr().String()
	}
	reason := dialError(ctx, err).Error()
	key, now := host+" "+reason, time.Now()
	l.mu.Lock()
	last, known := l.refusals[key]
	logged := known && now.Sub(last) < refusalInterval
	if !logged {
		if len(l.refusals) >= maxRefusals {
			clear(l.refusals)
		}
		l.refusals[key] = now
	}
	l.mu.Unlock()
	if !logged {
		l.log.WarnContext(ctx, "rejected a connection to the cluster port", slog.String("remote", host), slog.String("reason", reason))
	}
}

// admitted is a connection in listener.open.
type admitted struct {
	*tls.Conn
	of *listener
}

// Close implements net.Conn.
func (a *admitted) Close() error {
	a.of.mu.Lock()
	delete(a.of.open, a)
	a.of.mu.Unlock()
	return a.Conn.Close()
}

package server

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"runtime"
	"sync"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/handshake"
	"github.com/meshd/meshd/internal/fair"
	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/server/internal/signer"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/peering"
	"github.com/meshd/meshd/server/tlsmux"
)

const (
	handshakeTimeout = 5 * time.Second
	// maxHandshakes limits the number of handshakes in progress.
	maxHandshakes = 256
	alpnHTTP2     = "h2"
	alpnHTTP1     = "http/1.1"
)

// splitter serves TLS on one port. After the handshake it passes each connection to gRPC or to
// HTTP, by the server name that the client asked for.
type splitter struct {
	inner  net.Listener
	config *tls.Config
	log    *slog.Logger
	grpc   *tlsmux.Listener
	http   *tlsmux.Listener
	meshes *tlsmux.Listener // servers of peer meshes
	// handshakes has a slot for each processor.
	handshakes *handshake.Limiter
	slots      *connectionSlots
	nodeOf     func(tls.ConnectionState) (string, bool)
}

func newSplitter(inner net.Listener, l *signer.Leaf, m *member) *splitter {
	return &splitter{
		inner: inner,
		config: ca.ServerConfig(ca.ServerOptions{
			Leaf:              l.Certificate,
			Pinned:            l.Pinned,
			Bundle:            m.authority.Bundle,
			Accept:            ca.AcceptAny, // acl.Authorize decides what a caller may do
			ClientCertificate: ca.ClientCertificateOptional,
			ALPN:              []string{alpnHTTP2, alpnHTTP1},
		}),
		log:        m.log,
		slots:      m.connections,
		nodeOf:     m.nodeOf,
		grpc:       tlsmux.NewListener(inner.Addr()),
		http:       tlsmux.NewListener(inner.Addr()),
		meshes:     tlsmux.NewListener(inner.Addr()),
		handshakes: handshake.NewLimiter(runtime.GOMAXPROCS(0)),
	}
}

// run accepts connections until ctx ends, and then waits for the handshakes.
func (s *splitter) run(ctx context.Context) error {
	defer func() { _ = s.grpc.Close() }() // it never fails
	defer func() { _ = s.http.Close() }() // it never fails
	var group sync.WaitGroup
	defer group.Wait()
	pending := make(chan struct{}, maxHandshakes)
	return tlsmux.Accept(ctx, s.inner, s.log, func(conn net.Conn) {
		select {
		case pending <- struct{}{}:
		case <-ctx.Done():
			_ = conn.Close() // never served
			return
		}
		group.Go(func() {
			defer func() { <-pending }()
			if admitted := admitConn(ctx, s.slots.shared, conn); admitted != nil {
				s.handshake(ctx, admitted)
			}
		})
	})
}

// rejectConnections closes new connections until stop is called. A server that is waiting for the others can't serve, and this lets clients fail over
// immediately.
func rejectConnections(listener net.Listener) (stop func()) {
	l, ok := listener.(interface{ SetDeadline(t time.Time) error })
	if !ok {
		return func() {}
	}
	done := make(chan struct{})
	go func() {
		defer close(done)
		for {
			conn, err := listener.Accept()
			if err != nil {
				return // deadline reached, or the listener failed
			}
			_ = conn.Close() // rejected
		}
	}()
	return func() {
		_ = l.SetDeadline(time.Unix(1, 0)) // fails only for a closed listener, which ends Accept as well
		<-done
		_ = l.SetDeadline(time.Time{})
	}
}

func (s *splitter) handshake(ctx context.Context, conn *counted) {
	ctx, cancel := context.WithTimeout(ctx, handshakeTimeout)
	defer cancel()
	during := s.handshakes.Conn(conn)
	secure := tls.Server(during, s.config)
	err := secure.HandshakeContext(ctx)
	during.End()
	if err != nil {
		s.log.DebugContext(ctx, "handshake failed", slog.String("remote", conn.RemoteAddr().String()), slog.Any("error", err))
		_ = conn.Close() // the handshake has failed already
		return
	}
	state := secure.ConnectionState()
	to := s.http
	if peering.Owns(state.ServerName) {
		to = s.meshes
	}
	if state.ServerName == meshpb.ServerName {
		if state.NegotiatedProtocol != alpnHTTP2 {
			_ = secure.Close() // gRPC is HTTP/2
			return
		}
		if node, ok := s.nodeOf(state); ok {
			s.slots.moveToNode(conn, node)
		}
		to = s.grpc
	}
	if !to.Deliver(context.WithoutCancel(ctx), secure) {
		_ = secure.Close() // the server is stopping
	}
}

// admitConn assigns a pool slot to a connection, or closes it and returns nil. The connection is also closed if its slot is later reassigned
// to an address with fewer connections.
func admitConn(ctx context.Context, open *fair.Pool, conn net.Conn) *counted {
	host, _, _ := net.SplitHostPort(conn.RemoteAddr().String())
	held, release, err := open.Acquire(fair.WithOwner(context.WithoutCancel(ctx), fair.Owner{Group: host}))
	if err != nil {
		_ = conn.Close() // refused
		return nil
	}
	context.AfterFunc(held, func() {
		if errors.Is(context.Cause(held), fair.ErrPreempted) {
			_ = conn.Close() // its server notices at the next read
		}
	})
	return &counted{Conn: conn, release: release}
}

// counted is a connection that releases its slot when closed.
type counted struct {
	net.Conn
	release func()
}

// Close implements net.Conn.
func (c *counted) Close() error {
	c.release()
	return c.Conn.Close()
}

// adminListener accepts connections only from this process's user and root.
type adminListener struct {
	*net.UnixListener
	log *slog.Logger
}

func (c Config) openAdminSocket(log *slog.Logger) (net.Listener, error) {
	if c.ListenAdmin != nil {
		return c.ListenAdmin()
	}

	return listenAdmin(c.AdminSocket, log)
}

// listenAdmin creates the admin socket, replacing any stale one. No other process can be serving it, because this one holds the lock on the
// state directory.
func listenAdmin(path string, log *slog.Logger) (net.Listener, error) {
	if info, err := os.Lstat(path); err == nil {
		if info.Mode().Type() != os.ModeSocket {
			return nil, fmt.Errorf("listen on the admin socket: %s exists and is not a socket; remove it or set admin_socket", path)
		}
		if err := os.Remove(path); err != nil {
			return nil, fmt.Errorf("listen on the admin socket: %w", err)
		}
	}
	// Until the mode is set, the check of the client's user keeps others out.
	inner, err := net.ListenUnix("unix", &net.UnixAddr{Name: path, Net: "unix"})
	if err != nil {
		return nil, fmt.Errorf("listen on the admin socket: %w", err)
	}
	if err := os.Chmod(path, privateMode); err != nil {
		_ = inner.Close() // unusable
		return nil, fmt.Errorf("listen on the admin socket: %w", err)
	}
	return &adminListener{UnixListener: inner, log: log}, nil
}

// Accept implements net.Listener.
func (l *adminListener) Accept() (net.Conn, error) {
	for {
		conn, err := l.AcceptUnix()
		if err != nil {
			return nil, err
		}
		from, err := system.PeerOf(conn)
		if err == nil && (from.UID == 0 || int64(from.UID) == int64(os.Geteuid())) {
			return conn, nil
		}
		l.log.Warn("rejected an admin socket connection from another user", slog.Int64("uid", int64(from.UID)), slog.Any("error", err))
		_ = conn.Close() // refused
	}
}

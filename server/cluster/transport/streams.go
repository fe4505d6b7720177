package transport

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/server/store/raftstore"
)

// raftStreams is a raft.StreamLayer: the listener delivers accepted connections to it, and it
// opens others. Closing it closes all of them.
type raftStreams struct {
	dialer    system.Dialer
	admission *ca.Admission
	address   streamAddr
	moved     func(id string) string // the address that a server reported for itself, or ""
	// check returns an error if the named server may not take part in Raft.
	check    func(ctx context.Context, name string) error
	accepted chan net.Conn

	mu     sync.Mutex
	open   map[*raftStream]struct{}
	ctx    context.Context //nolint:containedctx // lets Close cancel dials, since Dial takes no context
	cancel context.CancelFunc
}

func newRaftStreams(
	dialer system.Dialer, admission *ca.Admission, advertise string, moved func(id string) string, check func(context.Context, string) error,
) *raftStreams {
	ctx, cancel := context.WithCancel(context.Background())
	return &raftStreams{
		dialer: dialer, admission: admission, address: streamAddr(advertise), moved: moved, check: check, accepted: make(chan net.Conn),
		open: map[*raftStream]struct{}{}, ctx: ctx, cancel: cancel,
	}
}

// raftStream is a connection in raftStreams.open.
type raftStream struct {
	net.Conn
	of *raftStreams
}

// Close implements net.Conn.
func (s *raftStream) Close() error {
	s.of.mu.Lock()
	delete(s.of.open, s)
	s.of.mu.Unlock()
	return s.Conn.Close()
}

// add registers an open connection. After Close, it closes conn instead.
func (s *raftStreams) add(conn net.Conn) (*raftStream, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ctx.Err() != nil {
		_ = conn.Close() // too late
		return nil, net.ErrClosed
	}
	added := &raftStream{Conn: conn, of: s}
	s.open[added] = struct{}{}
	return added, nil
}

// deliver passes an inbound connection to Raft, and reports whether Raft accepted it before ctx was done. Raft accepts no connections
// until it has a transport.
func (s *raftStreams) deliver(ctx context.Context, conn net.Conn) bool {
	added, err := s.add(conn)
	if err != nil {
		return false
	}
	select {
	case s.accepted <- added:
		return true
	case <-s.ctx.Done():
	case <-ctx.Done():
		_ = added.Close() // not accepted
	}
	return false
}

// Accept implements net.Listener.
func (s *raftStreams) Accept() (net.Conn, error) {
	select {
	case conn := <-s.accepted:
		return conn, nil
	case <-s.ctx.Done():
		return nil, net.ErrClosed
	}
}

// Dial implements raft.StreamLayer. The target comes from withID. The timeout is ignored, because it is meant for exchanges and dialing has
// its own. A server's recently self-reported address takes precedence over the one in the cluster's list. Otherwise, servers that had all
// moved could never agree on a new list.
func (s *raftStreams) Dial(target raft.ServerAddress, _ time.Duration) (net.Conn, error) {
	id, address, ok := strings.Cut(string(target), "@")
	if !ok {
		return nil, fmt.Errorf("connect to %q: the target has no server ID", target)
	}
	if now := s.moved(id); now != "" && now != address {
		if conn, err := s.dial(id, now); err == nil {
			return conn, nil
		}
	}
	return s.dial(id, address)
}

func (s *raftStreams) dial(id, address string) (net.Conn, error) {
	conn, err := dial(s.ctx, s.dialer, s.admission, raftstore.Name(id), address, ca.ALPNRaft)
	if err != nil {
		return nil, fmt.Errorf("connect to server %s at %s: %w", id, address, err)
	}
	added, err := s.add(conn)
	if err != nil {
		return nil, err
	}
	if err = added.checkGreeting(id); err == nil && !s.admission.Admits(conn.ConnectionState()) {
		err = errKeyRetired
	}
	if err == nil {
		err = s.check(s.ctx, raftstore.Name(id))
	}
	if err != nil {
		_ = added.Close() // unusable
		return nil, fmt.Errorf("connect to server %s at %s: %w", id, address, err)
	}
	return added, nil
}

// checkGreeting returns an error if a server other than id accepted the connection.
func (s *raftStream) checkGreeting(id string) error {
	_ = s.SetReadDeadline(time.Now().Add(dialTimeout)) // a closed connection fails below
	found, err := readGreeting(s)
	if err != nil {
		return dialError(context.Background(), err)
	}
	if found != id {
		return fmt.Errorf("%w: %s; the server lost its state, or is using another server's address", ErrOtherServer, found)
	}
	return s.SetReadDeadline(time.Time{})
}

// Close implements net.Listener.
func (s *raftStreams) Close() error {
	s.mu.Lock()
	s.cancel()
	open := s.open
	s.open = map[*raftStream]struct{}{}
	s.mu.Unlock()
	var errs []error
	for conn := range open {
		if err := closeAbruptly(conn.Conn); err != nil && !errors.Is(err, net.ErrClosed) {
			errs = append(errs, err)
		}
	}
	return errors.Join(errs...)
}

// closeAbruptly closes a connection without sending a TLS close_notify, which would block if the remote side is dead.
func closeAbruptly(conn net.Conn) error {
	if secure, ok := conn.(interface{ NetConn() net.Conn }); ok {
		return secure.NetConn().Close()
	}
	return conn.Close()
}

// Addr implements net.Listener: it is the address that other servers dial.
func (s *raftStreams) Addr() net.Addr { return s.address }

// streamAddr is a host:port, which other servers resolve.
type streamAddr string

// Network implements net.Addr.
func (streamAddr) Network() string { return "tcp" }

// String implements net.Addr.
func (a streamAddr) String() string { return string(a) }

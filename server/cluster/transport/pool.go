package transport

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/stats"
	"google.golang.org/grpc/status"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/server/store/raftstore"
	"github.com/meshd/meshd/server/tlsmux"
)

const (
	// connectTimeout is how long a call waits for a connection.
	connectTimeout = 2 * time.Second
	// forwardTimeout is how long a store request waits for a connection. The store then retries with the current leader.
	forwardTimeout = 200 * time.Millisecond
	maxStreams     = 4096
	// window is the HTTP/2 flow control window. To size it dynamically, gRPC would send a ping after nearly every message.
	window = 4 << 20
)

// pool keeps one gRPC connection per server.
type pool struct {
	dialer    system.Dialer
	admission *ca.Admission

	mu          sync.Mutex
	connections map[Member]*connection
	draining    map[*connection]struct{} // replaced by renew, and still open for their calls
	closed      bool
}

func newPool(dialer system.Dialer, admission *ca.Admission) *pool {
	return &pool{dialer: dialer, admission: admission, connections: map[Member]*connection{}, draining: map[*connection]struct{}{}}
}

// connection is a connection to one server, which gRPC reestablishes when it breaks.
type connection struct {
	conn   *grpc.ClientConn
	client meshpb.PeerClient
	line   line
	dialed atomic.Pointer[tls.Conn] // the newest connection under conn
	failed atomic.Pointer[error]    // why the last attempt to connect failed
}

// get returns the connection to a server. An empty ID means any server at the address.
func (p *pool) get(to Member) (*connection, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.closed {
		return nil, ErrNotRunning
	}
	if c, ok := p.connections[to]; ok {
		return c, nil
	}
	c := &connection{}
	name := raftstore.Name(to.ID)
	conn, err := grpc.NewClient("passthrough:///"+to.Address,
		grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
			conn, err := dial(ctx, p.dialer, p.admission, name, address, ca.ALPNPeer)
			if err == nil {
				if c.dialed.Store(conn); !p.admission.Admits(conn.ConnectionState()) {
					_, err = closeAbruptly(conn), errKeyRetired
				}
			}
			if err != nil {
				c.failed.Store(&err)
				return nil, err
			}
			return conn, nil
		}),
		grpc.WithTransportCredentials(tlsmux.Credentials{}),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(meshpb.MaxMessage), grpc.MaxCallSendMsgSize(meshpb.MaxMessage)),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           backoff.Config{BaseDelay: 100 * time.Millisecond, Multiplier: 1.6, Jitter: 0.2, MaxDelay: time.Second},
			MinConnectTimeout: dialTimeout,
		}),
		grpc.WithStatsHandler(sentHandler{}),
		grpc.WithStaticStreamWindowSize(window), grpc.WithStaticConnWindowSize(window),
		grpc.WithNoProxy(),
	)
	if err != nil {
		return nil, fmt.Errorf("connect to %s: %w", to.Address, err)
	}
	c.conn, c.client = conn, meshpb.NewPeerClient(conn)
	p.connections[to] = c
	return c, nil
}

// prune closes the connections for which keep returns false.
func (p *pool) prune(keep func(Member) bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for to, c := range p.connections {
		if !keep(to) {
			_ = c.conn.Close() // it is no longer used
			delete(p.connections, to)
		}
	}
}

func (p *pool) close() {
	p.prune(func(Member) bool { return false })
	p.mu.Lock()
	defer p.mu.Unlock()
	p.closed = true
	for c := range p.draining {
		_ = c.conn.Close() // it is no longer used
	}
}

// awaitReady waits until the connection is ready. After an error, nothing was sent. If retry is set, it keeps waiting after failed
// attempts, because a new leader may still be connecting back.
func (c *connection) awaitReady(ctx context.Context, retry bool) error {
	waiting, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	for {
		state := c.conn.GetState()
		switch state {
		case connectivity.Ready:
			return nil
		case connectivity.Shutdown:
			return ErrNotRunning
		case connectivity.Idle:
			c.conn.Connect()
		case connectivity.TransientFailure:
			c.conn.ResetConnectBackoff() // it may work by now
			if !retry {
				return c.connectError(ctx)
			}
		case connectivity.Connecting:
		}
		if !c.conn.WaitForStateChange(waiting, state) {
			return c.connectError(ctx)
		}
	}
}

// connectError returns why there is no connection.
func (c *connection) connectError(ctx context.Context) error {
	if errors.Is(ctx.Err(), context.Canceled) {
		return ctx.Err()
	}
	if err := c.failed.Load(); err != nil {
		return *err
	}
	if ctx.Err() != nil {
		return ctx.Err()
	}
	return fmt.Errorf("no response within %s", connectTimeout)
}

// Forward sends a store request to the leader, which is member id at address. If the error wraps store.ErrNoLeader, the request wasn't sent
// or wasn't applied. After any other error, the outcome is unknown.
func (p *Peer) Forward(ctx context.Context, id, address string, request []byte) ([]byte, error) {
	c, err := p.pool.get(Member{ID: id, Address: address})
	if err == nil && c.conn.GetState() != connectivity.Ready {
		waiting, cancel := context.WithTimeout(ctx, forwardTimeout)
		err = c.awaitReady(waiting, true)
		cancel()
	}
	if err != nil {
		return nil, fmt.Errorf("%w: cannot reach %s at %s: %w", store.ErrNoLeader, id, address, err)
	}
	reply, sent, err := c.forward(ctx, request)
	switch {
	case err == nil:
		return reply, nil
	case status.Code(err) == codes.FailedPrecondition:
		return nil, fmt.Errorf("%w: %s at %s: %s", store.ErrNoLeader, id, address, status.Convert(err).Message())
	case !sent:
		return nil, fmt.Errorf("%w: the request to %s at %s was not sent: %w", store.ErrNoLeader, id, address, callError(ctx, err))
	default:
		return nil, fmt.Errorf("forwarded to %s at %s: %w", id, address, callError(ctx, err))
	}
}

// forward sends a request on the line, or else as a call of its own. It reports whether the request
// may have left this server.
func (c *connection) forward(ctx context.Context, request []byte) (reply []byte, sent bool, err error) {
	if reply, err := c.line.forward(ctx, c.client, request); !errors.Is(err, errNotSent) {
		return reply, true, err
	}
	var flag sentFlag
	r, err := c.client.Forward(context.WithValue(ctx, sentKey{}, &flag), &meshpb.ForwardRequest{Request: request})
	return r.GetReply(), flag.Load(), err
}

// sentFlag is set when a request was passed to a connection.
type (
	sentFlag = atomic.Bool
	sentKey  struct{}
)

// sentHandler sets the flag of a call, if it has one.
type sentHandler struct{}

// TagRPC implements stats.Handler.
func (sentHandler) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context { return ctx }

// HandleRPC implements stats.Handler.
func (sentHandler) HandleRPC(ctx context.Context, s stats.RPCStats) {
	if _, ok := s.(*stats.OutHeader); !ok {
		return // headers go first: without them, nothing was sent
	}
	if sent, ok := ctx.Value(sentKey{}).(*sentFlag); ok {
		sent.Store(true)
	}
}

// TagConn implements stats.Handler.
func (sentHandler) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context { return ctx }

// HandleConn implements stats.Handler.
func (sentHandler) HandleConn(context.Context, stats.ConnStats) {}

package view

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/server/meshpb"
)

// serverLink is a connection to one server, with a Sync stream that the server has accepted.
type serverLink struct {
	*grpc.ClientConn

	address string
	sync    syncStream
	welcome *meshpb.Welcome
	report  *meshpb.Problems // as sent in Hello

	// cancel ends ctx and all streams. Unary calls continue until the link is withdrawn or closed.
	ctx    context.Context //nolint:containedctx // the lifetime of the streams
	cancel context.CancelCauseFunc

	watchdog     watchdog
	availability availability
}

// open connects to a server and acquires the node's lease. ctx bounds only the attempt. The caller closes the link.
func (v *View) open(ctx context.Context, address string, wait time.Duration) (*serverLink, error) {
	conn, err := v.cfg.Dial(address)
	if err != nil {
		return nil, fmt.Errorf("dial: %w", err)
	}

	lifetime, cancel := context.WithCancelCause(context.WithoutCancel(ctx))
	link := &serverLink{ClientConn: conn, address: address, ctx: lifetime, cancel: cancel}
	link.availability.client = meshpb.NewMeshClient(link)
	v.track(link)

	detach := context.AfterFunc(ctx, func() { cancel(nil) })
	err = v.handshake(lifetime, link, wait)

	if !detach() {
		err = ctx.Err()
	}

	if err != nil {
		defer link.close()
		return nil, cause(lifetime, err)
	}

	return link, nil
}

// track lets Reconnect end a link.
func (v *View) track(link *serverLink) {
	v.mu.Lock()
	defer v.mu.Unlock()

	v.links = slices.DeleteFunc(v.links, func(old *serverLink) bool { return old.ctx.Err() != nil })
	v.links = append(v.links, link)
}

// handshake opens the Sync stream, sends Hello and receives Welcome.
func (v *View) handshake(ctx context.Context, link *serverLink, wait time.Duration) error {
	err := awaitConnection(ctx, link.ClientConn)
	if err != nil {
		return err
	}

	timeout := time.AfterFunc(wait+welcomeTimeout, func() { link.cancel(errSilent) })
	defer timeout.Stop()

	if wait > 0 {
		ctx = metadata.AppendToOutgoingContext(ctx, meshpb.WaitHeader, fmt.Sprintf("%dms", wait.Milliseconds()))
	}

	link.sync, err = meshpb.NewMeshClient(link.ClientConn).Sync(v.withServices(ctx))
	if err != nil {
		return err
	}

	v.mu.Lock()
	link.report = v.report
	v.mu.Unlock()

	hello := v.cfg.Hello()
	hello.Problems, hello.OldProxies = link.report.GetList(), link.report.GetOldProxies()
	hello.Compares, hello.Pauses = true, true // only 0.7.0 reads them, so the next release can drop them

	err = link.sync.Send(&meshpb.SyncRequest{Message: &meshpb.SyncRequest_Hello{Hello: hello}})
	if err != nil && !errors.Is(err, io.EOF) { // io.EOF: Recv has the reason
		return err
	}

	first, err := link.sync.Recv()
	if err != nil {
		return err
	}

	link.welcome = first.GetWelcome()
	if link.welcome == nil {
		return fmt.Errorf("%w: the first message is not a welcome message", ErrProtocol)
	}

	return nil
}

// heartbeat returns the interval between heartbeats.
func (l *serverLink) heartbeat() time.Duration {
	return millis(l.welcome.GetHeartbeatMs(), defaultHeartbeat)
}

// silenceLimit returns how long the server may be silent. It leaves time to find another before the lease expires.
func (l *serverLink) silenceLimit() time.Duration {
	return max(millis(l.welcome.GetLeaseMs(), defaultLease)*3/5, 2*l.heartbeat())
}

// Invoke implements grpc.ClientConnInterface. The call fails once the link is withdrawn.
func (l *serverLink) Invoke(ctx context.Context, method string, request, reply any, options ...grpc.CallOption) error {
	ctx, cancel := l.availability.bind(ctx)
	defer cancel()

	return l.ClientConn.Invoke(ctx, method, request, reply, options...)
}

// NewStream implements grpc.ClientConnInterface. The stream ends with the Sync stream, so that its owner follows the
// agent to another server without waiting for this connection to drain.
func (l *serverLink) NewStream(
	ctx context.Context, desc *grpc.StreamDesc, method string, options ...grpc.CallOption,
) (grpc.ClientStream, error) {
	ctx, cancel := l.availability.bind(ctx)
	stop := context.AfterFunc(l.ctx, cancel) //nolint:contextcheck // either context ends the stream

	release := grpc.OnFinish(func(error) {
		stop()
		cancel()
	})

	return l.ClientConn.NewStream(ctx, desc, method, append([]grpc.CallOption{release}, options...)...)
}

// drain closes a link that was replaced. Its unary calls get time to finish, unless they were canceled.
func (l *serverLink) drain() {
	retry.Sleep(l.availability.calls, drainTimeout)
	l.availability.cancelCalls()
	l.close()
}

func (l *serverLink) close() {
	l.cancel(nil)
	_ = l.Close() // fails only if it is already closed
}

package view

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/meshd/meshd/server/meshpb"
)

// serverLink is a connection to one server, with a Sync stream that the server has accepted.
type serverLink struct {
	*grpc.ClientConn

	address  string
	sync     syncStream
	welcome  *meshpb.Welcome
	problems []byte // as sent in Hello

	// cancel ends ctx and all streams. Unary calls continue until close.
	ctx    context.Context //nolint:containedctx // the lifetime of the streams
	cancel context.CancelCauseFunc
}

// open connects to a server and acquires the node's lease. The link's streams end with ctx, and the caller closes it.
func (v *View) open(ctx context.Context, address string, wait time.Duration) (*serverLink, error) {
	conn, err := v.cfg.Dial(address)
	if err != nil {
		return nil, fmt.Errorf("dial: %w", err)
	}

	ctx, cancel := context.WithCancelCause(ctx)
	link := &serverLink{ClientConn: conn, address: address, ctx: ctx, cancel: cancel}

	if err := v.handshake(ctx, link, wait); err != nil {
		defer link.close()
		return nil, cause(ctx, err)
	}

	return link, nil
}

// handshake opens the Sync stream, sends Hello and receives Welcome.
func (v *View) handshake(ctx context.Context, link *serverLink, wait time.Duration) error {
	err := awaitConnection(ctx, link.ClientConn)
	if err != nil {
		return err
	}

	watchdog := time.AfterFunc(wait+welcomeTimeout, func() { link.cancel(errSilent) })
	defer watchdog.Stop()

	if wait > 0 {
		ctx = metadata.AppendToOutgoingContext(ctx, meshpb.WaitHeader, fmt.Sprintf("%dms", wait.Milliseconds()))
	}

	link.sync, err = meshpb.NewMeshClient(link.ClientConn).Sync(v.withServices(ctx))
	if err != nil {
		return err
	}

	v.mu.Lock()
	link.problems = v.problems
	v.mu.Unlock()

	hello := v.cfg.Hello()
	hello.Problems, hello.Compares = link.problems, true
	hello.Pauses = true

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

// NewStream implements grpc.ClientConnInterface. The stream ends with the Sync stream, so that its owner follows the
// agent to another server without waiting for this connection to drain.
func (l *serverLink) NewStream(
	ctx context.Context, desc *grpc.StreamDesc, method string, options ...grpc.CallOption,
) (grpc.ClientStream, error) {
	ctx, cancel := context.WithCancel(ctx)
	stop := context.AfterFunc(l.ctx, cancel) //nolint:contextcheck // either context ends the stream

	release := grpc.OnFinish(func(error) {
		stop()
		cancel()
	})

	return l.ClientConn.NewStream(ctx, desc, method, append([]grpc.CallOption{release}, options...)...)
}

func (l *serverLink) close() {
	l.cancel(nil)
	_ = l.Close() // fails only if it is already closed
}

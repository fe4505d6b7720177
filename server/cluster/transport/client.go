package transport

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	gpeer "google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/tlsmux"
)

const (
	// callTimeout bounds status and membership calls between servers.
	callTimeout = 2 * time.Second
	// joinCallTimeout bounds a Join call, during which the leader calls the joining server back.
	joinCallTimeout = joinTimeout + callTimeout
)

// call makes one call to a server, connecting first if necessary. An empty ID in to means any
// server at the address.
func call[Q, R any](ctx context.Context, p *Peer, to Member, timeout time.Duration,
	method func(meshpb.PeerClient, context.Context, Q, ...grpc.CallOption) (R, error), request Q, options ...grpc.CallOption,
) (reply R, err error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	c, err := p.pool.get(to)
	if err == nil {
		err = c.awaitReady(ctx, false)
	}
	if err != nil {
		return reply, err
	}
	if reply, err = method(c.client, ctx, request, options...); err != nil {
		return reply, callError(ctx, err)
	}
	return reply, nil
}

// hello implements remote.
func (p *Peer) hello(ctx context.Context, to Member, own *meshpb.Introduction) (*meshpb.Introduction, error) {
	var from gpeer.Peer
	reply, err := call(ctx, p, to, callTimeout, meshpb.PeerClient.Hello, own, grpc.Peer(&from))
	if err != nil {
		return nil, err
	}
	info, ok := from.AuthInfo.(credentials.TLSInfo)
	if !ok {
		return nil, tlsmux.ErrNoTLS
	}
	id, err := ca.PeerID(info.State)
	if err != nil {
		return nil, err
	}
	if err := checkIntroduction(reply, id.Name); err != nil {
		return nil, err
	}
	if err := p.checkVersion(ctx, id.Name, to); err != nil {
		return nil, err
	}
	return reply, nil
}

// promise implements remote.
func (p *Peer) promise(ctx context.Context, to Member, r *meshpb.PromiseRequest) (*meshpb.PromiseResponse, error) {
	return call(ctx, p, to, callTimeout, meshpb.PeerClient.Promise, r)
}

// join implements remote.
func (p *Peer) join(ctx context.Context, to Member, r *meshpb.PeerJoinRequest) (*meshpb.PeerJoinResponse, error) {
	return call(ctx, p, to, joinCallTimeout, meshpb.PeerClient.Join, r)
}

// Answer is one server's response, or the error that prevented it.
type Answer[T any] struct {
	Server Server
	Value  T
	Err    error
}

// Status asks every server in the cluster for its status, including this one. It takes at most two seconds. The Answer for an unresponsive
// server has an error.
func (p *Peer) Status(ctx context.Context) ([]Answer[Status], error) {
	r := p.running.Load()
	if r == nil {
		return nil, ErrNotRunning
	}
	servers := r.cluster.Servers()
	answers := make([]Answer[Status], len(servers))
	var group sync.WaitGroup
	for i, s := range servers {
		group.Go(func() {
			answers[i].Server = s
			if s.ID == p.cfg.ID {
				answers[i].Value = r.local.Status()
			} else {
				answers[i].Value, answers[i].Err = p.statusOf(ctx, s)
			}
		})
	}
	group.Wait()
	return answers, nil
}

func (p *Peer) statusOf(ctx context.Context, s Server) (found Status, err error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	c, err := p.connect(ctx, s)
	if err != nil {
		return found, err
	}
	reply, err := c.client.Status(ctx, &meshpb.StatusRequest{})
	if err != nil {
		return found, callError(ctx, err)
	}
	if s.ID != "" && reply.GetId() != s.ID {
		return found, fmt.Errorf("%w: found %s at the address of %s", ErrOtherServer, truncate(reply.GetId()), s.ID)
	}
	if err := json.Unmarshal(reply.GetStatus(), &found); err != nil {
		return found, fmt.Errorf("read the status of %s: %w", s.ID, err)
	}
	return found, nil
}

// connect returns a connection to a server of the cluster. Its error is ErrUnreachable.
func (p *Peer) connect(ctx context.Context, to Server) (*connection, error) {
	c, err := p.pool.get(Member{ID: to.ID, Address: to.Address})
	if err == nil {
		err = c.awaitReady(ctx, false)
	}
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrUnreachable, err)
	}
	return c, nil
}

// Ask sends a JSON flow.Query to the hosts connected to another server, and emits their responses as JSON flow.Answers. It returns nil
// after the last one. After an error, responses may be missing.
func (p *Peer) Ask(ctx context.Context, s Server, query []byte, emit func([]byte) error) error {
	c, err := p.connect(ctx, s)
	if err != nil {
		return err
	}
	stream, err := c.client.Ask(ctx, &meshpb.AskRequest{Query: query})
	if err != nil {
		return callError(ctx, err)
	}
	for {
		reply, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return callError(ctx, err)
		}
		if err := emit(reply.GetAnswer()); err != nil {
			return err
		}
	}
}

// callError returns the reason why a call failed. If ctx has ended, that is the reason,
// whatever gRPC says.
func callError(ctx context.Context, err error) error {
	if ctx.Err() != nil {
		if errors.Is(ctx.Err(), context.DeadlineExceeded) {
			return fmt.Errorf("the server did not respond in time: %w", ctx.Err())
		}
		return context.Cause(ctx)
	}
	if status.Code(err) == codes.Unavailable {
		return fmt.Errorf("connection lost: %s", status.Convert(err).Message())
	}
	return errors.New(status.Convert(err).Message())
}

package transport_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"

	"github.com/meshd/meshd/server/cluster/transport"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/tests/testutil/check"
)

// lined is a pair whose second server has an open line to the first. That one answers "hang" when
// finish is closed, and most others with themselves.
func lined(t *testing.T) (a, b *host, entered, finish chan struct{}) {
	t.Helper()
	a, b = pair(t, setup{}, setup{})
	entered, finish = make(chan struct{}, 1), make(chan struct{})
	a.cluster.serve = func(ctx context.Context, request []byte) ([]byte, error) {
		switch string(request) {
		case "follower":
			return nil, fmt.Errorf("not here: %w", store.ErrNoLeader)
		case "doubt":
			return nil, fmt.Errorf("%w \xff: %w", store.ErrUnknownOutcome, store.ErrNoLeader)
		case "hang":
			entered <- struct{}{}
			select {
			case <-finish:
			case <-ctx.Done():
				return nil, ctx.Err()
			}
		}
		return request, nil
	}
	check.Eventually(t, "the line is open", func() bool {
		_, _ = b.Forward(t.Context(), a.id, a.address, []byte("write"))
		return b.HasLine(transport.Member{ID: a.id, Address: a.address})
	})
	return a, b, entered, finish
}

func TestLineAnswersEachCaller(t *testing.T) {
	t.Parallel()

	synctest.Test(t, func(t *testing.T) {
		a, b, entered, _ := lined(t)
		ctx, giveUp := context.WithCancel(t.Context())
		hung := make(chan error, 1)
		go func() {
			_, err := b.Forward(ctx, a.id, a.address, []byte("hang"))
			hung <- err
		}()
		<-entered
		var callers sync.WaitGroup
		for i := range 200 {
			callers.Go(func() { // together more than a message takes, and one too large for the line
				request := bytes.Repeat([]byte{byte(i)}, 1+i*i*i/30)
				if reply, err := b.Forward(t.Context(), a.id, a.address, request); err != nil || !bytes.Equal(reply, request) {
					t.Errorf("caller %d: %d bytes, %v", i, len(reply), err)
				}
			})
		}
		callers.Wait()
		if _, err := b.Forward(t.Context(), a.id, a.address, []byte("follower")); !errors.Is(err, store.ErrNoLeader) {
			t.Errorf("to one that does not lead: %v", err)
		}
		if _, err := b.Forward(t.Context(), a.id, a.address, []byte("doubt")); err == nil || errors.Is(err, store.ErrNoLeader) {
			t.Errorf("an unknown outcome: %v", err)
		}
		giveUp()
		if err := <-hung; !errors.Is(err, context.Canceled) || errors.Is(err, store.ErrNoLeader) {
			t.Errorf("given up after it was sent: %v", err)
		}
		if !b.HasLine(transport.Member{ID: a.id, Address: a.address}) {
			t.Error("the line has not survived")
		}
	})
}

// A leader that stops answers what it has been sent. If it can't in time, the outcome is unknown.
func TestLineEnds(t *testing.T) {
	t.Parallel()

	synctest.Test(t, func(t *testing.T) {
		for _, inTime := range []bool{true, false} {
			a, b, entered, finish := lined(t)
			answered := make(chan error, 1)
			go func() {
				_, err := b.Forward(t.Context(), a.id, a.address, []byte("hang"))
				answered <- err
			}()
			<-entered
			var stopping sync.WaitGroup
			stopping.Go(a.stop)
			check.Eventually(t, "the line takes no more", func() bool { return !b.HasLine(transport.Member{ID: a.id, Address: a.address}) })
			if inTime {
				close(finish)
			}
			if err := <-answered; inTime != (err == nil) || errors.Is(err, store.ErrNoLeader) {
				t.Errorf("finished in time: %v: %v", inTime, err)
			}
			stopping.Wait()
		}
	})
}

// lineless is a stand-in for a server that has only the call Forward.
type lineless struct{ meshpb.UnimplementedPeerServer }

func (lineless) Forward(_ context.Context, r *meshpb.ForwardRequest) (*meshpb.ForwardResponse, error) {
	return &meshpb.ForwardResponse{Reply: r.GetRequest()}, nil
}

func TestForwardWithoutALine(t *testing.T) {
	forward := transport.ForwardOn(connectTo(t, lineless{}))
	for i := range 100 {
		if reply, _, err := forward(t.Context(), []byte{byte(i)}); err != nil || !bytes.Equal(reply, []byte{byte(i)}) {
			t.Fatalf("request %d: %v, %v", i, reply, err)
		}
	}
}

package link

import (
	"errors"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/proxy/internal/waitq"
	"github.com/meshd/meshd/proxy/sock"
)

// scriptedClient is a stand-in for a client's socket.
type scriptedClient struct {
	net.Conn

	lastData, closedAt time.Time
}

func (c scriptedClient) AckState() sock.AckState {
	return sock.AckState{Ended: !time.Now().Before(c.closedAt), SinceData: max(time.Since(c.lastData), 0)}
}

func TestOverloadDropsOnlyClientsThatTimedOut(t *testing.T) {
	for _, test := range []struct {
		name                     string
		lastData, closed, queued time.Duration
		overloaded               bool
		want                     error
	}{
		{"timed out", 0, 3 * time.Second, staleAge, true, waitq.ErrShed},
		{"still waiting", 0, time.Hour, time.Minute, true, nil},
		{"sent and closed", 0, time.Millisecond, time.Minute, true, nil},
		{"sent slowly and closed", 3 * time.Second, 3 * time.Second, time.Minute, true, nil},
		{"lingered", 0, 2 * time.Second, time.Minute, true, nil},
		{"short wait", 0, 3 * time.Second, 4 * time.Second, true, nil},
		{"no overload", 0, 3 * time.Second, time.Minute, false, nil},
	} {
		t.Run(test.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				attempts := &Attempts{active: maxAttempts}
				client := scriptedClient{lastData: time.Now().Add(test.lastData), closedAt: time.Now().Add(test.closed)}
				ctx := waitq.WithCall(t.Context(), waitq.Call{Client: client})

				result := make(chan error)
				go func() { result <- attempts.start(ctx, time.Second) }()

				time.Sleep(test.queued)
				if test.overloaded {
					turnOver(attempts)
				}

				attempts.finish()

				if err := <-result; !errors.Is(err, test.want) {
					t.Errorf("the call got %v, want %v", err, test.want)
				}
			})
		})
	}
}

// Under overload, a queue that stalls sends its calls to other instances.
func TestClientIsRecognizedInItsNextQueue(t *testing.T) {
	for _, test := range []struct {
		name          string
		closed, moved time.Duration
		want          error
	}{
		{"timed out in the first queue", 3 * time.Second, 4 * time.Second, waitq.ErrShed},
		{"timed out in the second queue", 3 * time.Second, 2 * time.Second, waitq.ErrShed},
		{"sent and closed", time.Millisecond, 4 * time.Second, nil},
		{"lingered", 2 * time.Second, time.Second, nil},
		{"still waiting", time.Hour, 4 * time.Second, nil},
	} {
		t.Run(test.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				client := scriptedClient{lastData: time.Now(), closedAt: time.Now().Add(test.closed)}
				ctx := waitq.WithCall(t.Context(), waitq.Call{Client: client, History: &waitq.History{}})
				first, second := &Attempts{active: maxAttempts}, &Attempts{active: maxAttempts}

				time.AfterFunc(test.moved, func() { first.queue.Expire(0) })
				time.AfterFunc(staleAge, func() {
					turnOver(second)
					second.finish()
				})

				if err := first.start(ctx, time.Second); !IsTimeout(err) {
					t.Fatalf("in the first queue, the call got %v", err)
				}

				if err := second.start(ctx, time.Second); !errors.Is(err, test.want) {
					t.Errorf("in the second queue, the call got %v, want %v", err, test.want)
				}
			})
		})
	}
}

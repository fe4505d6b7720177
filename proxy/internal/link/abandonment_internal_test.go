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

package view_test

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/meshd/meshd/agent/agenttest"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/tests/testutil/check"
)

// announce starts another stand-in server, and announces it next to one that is down. The bench's own server is only
// configured, like a load balancer, so the agent prefers both.
func (b *bench) announce(refuse func(rpc string, id spiffe.ID) error) *agenttest.Server {
	b.t.Helper()

	other := agenttest.NewServer(b.authority)
	other.Refuse = refuse

	stop, err := other.Start(b.t.Context(), "127.0.0.1:0")
	check.NoError(b.t, err)
	b.t.Cleanup(stop)

	for _, address := range []string{other.Address, "127.0.0.1:0"} {
		item := fmt.Appendf(nil, `{"address":%q}`, address)
		other.Put(view.Servers(), address, item)
		b.server.Put(view.Servers(), address, item)
	}

	return other
}

// runRestless runs a view that tries to move every few milliseconds, and returns its first connection.
func (b *bench) runRestless() (*view.View, *view.Connection) {
	b.t.Helper()

	v := b.view()
	v.SetMoveInterval(10 * time.Millisecond)
	v.Subscribe([]view.Topic{view.Servers()})
	b.run(v)
	b.poll("the view connects", func() bool { return v.Status().Server != "" })

	first, _ := v.Connection()

	return v, first
}

func TestMovesOnlyOnceAPreferredServerAccepts(t *testing.T) {
	t.Parallel()

	var accepting atomic.Bool
	var refusals atomic.Int64

	b := newBench(t)
	preferred := b.announce(func(string, spiffe.ID) error {
		if accepting.Load() {
			return nil
		}

		refusals.Add(1)

		return meshpb.Refuse(codes.Unavailable, meshpb.ReasonNoQuorum, "no quorum", time.Now())
	})

	v, first := b.runRestless()
	queries, err := first.Client.Watch(b.deadline())
	check.NoError(t, err)

	b.poll("several attempts fail", func() bool { return refusals.Load() >= 3 })

	current, changed := v.Connection()
	if current != first || v.Status().Error != "" {
		t.Fatalf("failed attempts disturbed the connection: %+v", v.Status())
	}

	accepting.Store(true)

	select {
	case <-changed:
	case <-b.deadline().Done():
	}

	if got := v.Status().Server; got != preferred.Address {
		t.Fatalf("the next connection is to %q, want %q", got, preferred.Address)
	}

	if _, err := queries.Recv(); status.Code(err) != codes.Canceled {
		t.Errorf("a stream to the old server ended with %v, want it canceled", err)
	}

	_, err = first.Client.Register(b.deadline(), &meshpb.RegisterRequest{})
	check.NoError(t, err) // the old connection is still draining

	preferred.Put(view.Servers(), "news", []byte(`{}`))
	b.until(v, "the new server's update", func(s *view.Snapshot) bool { return content(s, view.Servers())["news"] != "" })

	if strings.Contains(b.log.String(), "level=WARN") {
		t.Errorf("the move logged a warning:\n%s", b.log.String())
	}
}

func TestLostConnectionEndsAHangingMove(t *testing.T) {
	t.Parallel()

	hanging, release := context.WithCancel(t.Context())
	defer release()

	var attempts atomic.Int64

	b := newBench(t)
	preferred := b.announce(func(string, spiffe.ID) error {
		if attempts.Add(1) == 1 {
			<-hanging.Done()
		}

		return nil
	})

	v, _ := b.runRestless()
	b.poll("a move starts", func() bool { return attempts.Load() > 0 })
	b.server.Cut()
	b.poll("the view reconnects", func() bool { return v.Status().Server == preferred.Address })

	if strings.Contains(b.log.String(), "rebalance") {
		t.Errorf("the view waited for the move instead of failing over:\n%s", b.log.String())
	}
}

func TestPreferencesSpreadAgentsAndEndMovement(t *testing.T) {
	t.Parallel()

	all := []string{"a", "b", "c"}
	counts := map[string]int{}

	for range 3000 {
		var picker view.ServerPicker

		first, _ := picker.Pick(all, nil, time.Now())
		counts[first]++

		if got := picker.Preferred(all, first); len(got) > 0 {
			t.Fatalf("an agent would leave its first choice %s for %v", first, got)
		}

		picker.Fail(first, true, time.Now())
		second, _ := picker.Pick(all, nil, time.Now())

		if got := picker.Preferred(all, second); len(got) != 1 || got[0] != first {
			t.Fatalf("after a failover from %s to %s, the agent prefers %v", first, second, got)
		}

		if got := picker.Preferred(all[:1], "alias"); len(got) > 0 {
			t.Fatalf("with only one server, the agent would move to %v", got)
		}
	}

	if min(counts["a"], counts["b"], counts["c"]) < 800 {
		t.Errorf("first choices are uneven: %v", counts)
	}
}

func TestMovesThatDoNotLastBecomeRare(t *testing.T) {
	t.Parallel()

	pacer, now := view.NewMovePacer(), time.Now()

	for range 100 {
		pacer.Move(now)
		pacer.Fail(now.Add(time.Minute))
	}

	if got := pacer.Delay(); got < 3*time.Hour || got > 10*time.Hour {
		t.Errorf("after many setbacks, the delay is %s", got)
	}

	pacer.Move(now)
	pacer.Fail(now.Add(time.Hour))

	if got := pacer.Delay(); got > 5*time.Minute {
		t.Errorf("after a move that lasted, the delay is %s", got)
	}
}

package feed_test

import (
	"context"
	"errors"
	"log/slog"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/tests/testutil/check"
)

// eye is a Watcher that answers as its field says, and counts the queries in progress.
type eye struct {
	watching atomic.Int64
	answer   func(ctx context.Context, q flow.Query, emit func(flow.Answer) error) error
}

func (e *eye) Watch(ctx context.Context, q flow.Query, emit func(flow.Answer) error) error {
	e.watching.Add(1)
	defer e.watching.Add(-1)
	return e.answer(ctx, q, emit)
}

func startWatched(t *testing.T, path string, e feed.Watcher) (*handler, func()) {
	t.Helper()
	c := feed.NewClient(feed.ClientConfig{Socket: path, Proxy: "vm-a", Log: slog.New(slog.DiscardHandler), Watcher: e})
	h := newHandler()
	return h, run(t, "proxy", func(ctx context.Context) error { return c.Run(ctx, h) })
}

// heard collects pieces of answers.
type heard struct {
	mu     sync.Mutex
	pieces []flow.Answer
}

func (h *heard) take(a flow.Answer) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.pieces = append(h.pieces, a)
}

func (h *heard) all() []flow.Answer {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.pieces
}

func attached(n int) func([]feed.ProxyStatus) bool {
	return func(s []feed.ProxyStatus) bool { return len(s) == n }
}

func TestAskOnce(t *testing.T) {
	a := startAgent(t, socketPath(t))
	records := []flow.Record{{Verdict: flow.Denied, ErrorID: "7f3a91", Path: "/v1"}}
	e := &eye{answer: func(_ context.Context, q flow.Query, emit func(flow.Answer) error) error {
		if q.ID != "7f3a91" {
			return errors.New("why not")
		}
		return emit(flow.Answer{Records: records, Caught: true})
	}}
	startWatched(t, a.path, e)
	a.waitStatus(t, "it is attached", attached(1))
	var h heard
	check.NoError(t, a.Ask(t.Context(), flow.Query{Want: flow.Find, ID: "7f3a91"}, h.take))
	if diff := cmp.Diff([]flow.Answer{{Records: records, Caught: true, Done: true}}, h.all()); diff != "" {
		t.Error(diff)
	}

	h = heard{}
	check.NoError(t, a.Ask(t.Context(), flow.Query{Want: flow.Denials}, h.take))
	if diff := cmp.Diff([]flow.Answer{{Done: true, Error: "why not", ErrorCode: flow.ErrorOther}}, h.all()); diff != "" {
		t.Error(diff)
	}
	if err := a.Ask(t.Context(), flow.Query{Want: "nonsense"}, h.take); !errors.Is(err, flow.ErrQuery) {
		t.Errorf("got %v, want ErrQuery", err)
	}
}

func TestChunksPrecedeAnError(t *testing.T) {
	a := startAgent(t, socketPath(t))
	startWatched(t, a.path, &eye{answer: func(_ context.Context, _ flow.Query, emit func(flow.Answer) error) error {
		return errors.Join(emit(flow.Answer{Stacks: "a"}), emit(flow.Answer{Stacks: "b"}), errors.New("failed"))
	}})
	a.waitStatus(t, "it is attached", attached(1))

	var h heard
	check.NoError(t, a.Ask(t.Context(), flow.Query{Want: flow.Stacks}, h.take))

	want := []flow.Answer{{Stacks: "a"}, {Stacks: "b"}, {Done: true, Error: "failed", ErrorCode: flow.ErrorOther}}
	if diff := cmp.Diff(want, h.all()); diff != "" {
		t.Error(diff)
	}
}

func TestAskWithoutProxies(t *testing.T) {
	a := startAgent(t, socketPath(t))
	check.NoError(t, a.Ask(t.Context(), flow.Query{Want: flow.Denials}, func(flow.Answer) { t.Error("an answer without a proxy") }))
}

// A query without an end reaches proxies that attach later, and ends there when it is canceled or the agent is gone.
func TestAskOnAndOn(t *testing.T) {
	a := startAgent(t, socketPath(t))
	e := &eye{answer: func(ctx context.Context, _ flow.Query, emit func(flow.Answer) error) error {
		err := emit(flow.Answer{Caught: true})
		<-ctx.Done()
		return err
	}}
	var h heard
	stop := run(t, "ask", func(ctx context.Context) error { return a.Ask(ctx, flow.Query{Want: flow.Records}, h.take) })
	startWatched(t, a.path, e)
	check.Eventually(t, "the proxy answers", func() bool { return len(h.all()) == 1 })
	_, end := startWatched(t, a.path, e)
	check.Eventually(t, "the second does, too", func() bool { return len(h.all()) == 2 && e.watching.Load() == 2 })
	end()
	stop()
	check.Eventually(t, "the queries have ended", func() bool { return e.watching.Load() == 0 })
	run(t, "ask again", func(ctx context.Context) error { return a.Ask(ctx, flow.Query{Want: flow.Edges}, h.take) })
	check.Eventually(t, "the proxy answers again", func() bool { return e.watching.Load() == 1 })
	a.stop()
	check.Eventually(t, "the queries end without an agent", func() bool { return e.watching.Load() == 0 })
}

func TestAskIsBounded(t *testing.T) {
	a := startAgent(t, socketPath(t))
	for range 64 {
		run(t, "ask", func(ctx context.Context) error {
			return a.Ask(ctx, flow.Query{Want: flow.Records}, func(flow.Answer) {})
		})
	}
	check.Eventually(t, "one more is refused", func() bool {
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		return errors.Is(a.Ask(ctx, flow.Query{Want: flow.Records}, func(flow.Answer) {}), feed.ErrQueries)
	})
}

// A flood of records does not delay a plan.
func TestAnswersDoNotHoldUpPlans(t *testing.T) {
	s, a := newSigner(t), startAgent(t, socketPath(t))
	big := make([]flow.Record, 200)
	for i := range big {
		big[i] = flow.Record{Path: "/" + string(make([]byte, 200))}
	}
	e := &eye{answer: func(_ context.Context, _ flow.Query, emit func(flow.Answer) error) error {
		for {
			if err := emit(flow.Answer{Records: big}); err != nil {
				return nil //nolint:nilerr // the end
			}
		}
	}}
	h, _ := startWatched(t, a.path, e)
	var pieces atomic.Int64
	run(t, "ask", func(ctx context.Context) error {
		return a.Ask(ctx, flow.Query{Want: flow.Records}, func(flow.Answer) { pieces.Add(1) })
	})
	check.Eventually(t, "the flood comes", func() bool { return pieces.Load() > 3 })
	for revision := uint64(1); revision <= 5; revision++ {
		check.NoError(t, a.SetPlan("vm-a", s.plan(revision, 100)))
		h.wait(t, "the plan", at(revision))
	}
}

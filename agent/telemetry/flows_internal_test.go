package telemetry

import (
	"context"
	"log/slog"
	"path/filepath"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/agent/telemetry/flowstore"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/proxy/flow"
)

// idleProxy is a stand-in for a proxy that is idle until active is closed. It counts the requests for its counters.
type idleProxy struct {
	active  chan struct{}
	changed changes.Signal
	rejects atomic.Bool // it doesn't support flow.Activity
	pulls   atomic.Int32
}

func (*idleProxy) Status() []feed.ProxyStatus { return nil }
func (p *idleProxy) Changed() <-chan struct{} { return p.changed.Next() }

func (p *idleProxy) Ask(ctx context.Context, q flow.Query, deliver func(flow.Answer)) error {
	last := flow.Answer{Done: true}
	switch {
	case q.Want == flow.Batches:
		p.pulls.Add(1)
	case p.rejects.Load():
		last.Error, last.ErrorCode = "invalid query: unknown query type", flow.ErrorInvalidQuery
	default:
		select {
		case <-p.active:
		case <-ctx.Done():
			return nil
		}
	}
	deliver(last)
	return nil
}

// TestCountsOfIdleProxy checks that an idle proxy is rarely polled, and that it is polled every second as soon as it may have counts.
func TestCountsOfIdleProxy(t *testing.T) {
	t.Parallel()
	for name, wake := range map[string]func(*idleProxy){
		"traffic starts": func(p *idleProxy) { close(p.active) },
		"a proxy that rejects the query attaches": func(p *idleProxy) {
			p.rejects.Store(true)
			p.changed.Announce()
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				flows, err := flowstore.Open(filepath.Join(t.TempDir(), "flows"), slog.New(slog.DiscardHandler), time.Now())
				if err != nil {
					t.Fatal(err)
				}
				p := &idleProxy{active: make(chan struct{})}
				svc := &Service{cfg: Config{Proxies: p, Flows: flows}}
				go func() { _ = svc.collectCounts(t.Context()) }()
				pullsDuring := func(d time.Duration) int32 {
					p.pulls.Store(0)
					<-time.After(d)
					return p.pulls.Load()
				}
				<-time.After(10500 * time.Millisecond)
				if n := pullsDuring(time.Minute); n != 2 {
					t.Errorf("%d pulls in an idle minute, want 2", n)
				}
				wake(p)
				if n := pullsDuring(time.Minute); n != 60 {
					t.Errorf("%d pulls in an active minute, want 60", n)
				}
			})
		})
	}
}

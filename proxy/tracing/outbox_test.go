package tracing_test

import (
	"context"
	"fmt"
	"io"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/proxy/tracing"
)

// agent is a stand-in that adds up what it takes.
type agent struct {
	mu      sync.Mutex
	receipt tracing.Receipt
	err     error
	spans   int
	dropped uint64
	calls   map[tracing.Call]uint64
}

func start(t *testing.T) (*tracing.Outbox, *agent) {
	t.Helper()
	a := &agent{calls: map[tracing.Call]uint64{}}
	o := tracing.NewOutbox(func(_ context.Context, b *tracing.Batch) (tracing.Receipt, error) {
		a.mu.Lock()
		defer a.mu.Unlock()
		if a.err != nil {
			return a.receipt, a.err
		}
		if _, err := feed.AppendFrame(nil, feed.Frame{Batch: b}); err != nil {
			t.Error(err)
		}
		if a.dropped += b.Dropped; !a.receipt.Full {
			a.spans += len(b.Spans)
		}
		for _, d := range b.Durations {
			a.calls[d.Call] += d.Counts[0]
		}
		return a.receipt, nil
	})
	o.Switch(true)
	go o.Run(t.Context())
	return o, a
}

// answers lets time pass in which the agent answers so.
func (a *agent) answers(d time.Duration, receipt tracing.Receipt, err error) {
	a.mu.Lock()
	a.receipt, a.err = receipt, err
	a.mu.Unlock()
	<-time.After(d)
	synctest.Wait()
}

func TestSpansWaitForTheAgent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o, a := start(t)
		a.answers(0, tracing.Receipt{}, io.EOF)
		// The longest that JSON can make of a span.
		name, text, label := strings.Repeat("<", tracing.MaxName), strings.Repeat("<", tracing.MaxText), strings.Repeat("a", 63)
		id := spiffe.Service(strings.Repeat("a.", 120)+"a", label, label)
		for range 250 {
			o.Add(&tracing.Span{
				Call:  tracing.Call{Source: id, Destination: id, Method: name, Route: name},
				State: text, Path: text, Query: text, Original: name, Authority: name, Intention: text, Instance: name,
			})
		}
		for i, step := range []struct {
			lasts   time.Duration
			receipt tracing.Receipt
			err     error
			want    string // admits, spans, dropped
		}{
			{5 * time.Second, tracing.Receipt{}, io.EOF, "true 0 0"},
			{tracing.Patience, tracing.Receipt{}, io.EOF, "false 0 0"},
			{time.Second, tracing.Receipt{Full: true}, nil, "true 0 1"},
			{time.Second, tracing.Receipt{Pause: true}, nil, "false 250 1"},
			{time.Second, tracing.Receipt{}, nil, "true 250 2"},
		} {
			a.answers(step.lasts, step.receipt, step.err)
			if got := fmt.Sprint(o.Admit(), a.spans, a.dropped); got != step.want {
				t.Errorf("step %d: %s, want %s", i, got, step.want)
			}
		}
	})
}

func TestFailuresAreLimitedPerService(t *testing.T) {
	o, admitted := tracing.NewOutbox(nil), 0
	for ms := range int64(3000) {
		if o.AdmitFailure(spiffe.Service("a", "b", fmt.Sprint(ms%2)), time.UnixMilli(ms), 10) {
			admitted++
		}
	}
	if admitted != 3*2*10 || o.Dropped() != 0 {
		t.Errorf("%d were admitted, %d dropped", admitted, o.Dropped())
	}
}

func TestSeriesAreBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o, a := start(t)
		var recent, idle tracing.Recent
		o.Observe(&idle, &tracing.Call{Method: "PUT"}, false, 0)
		for i := range 600 { // a scan, and then too many real methods
			o.Observe(&recent, &tracing.Call{GRPC: true, Method: fmt.Sprint("a.B/", i)}, i >= 300, 0)
		}
		for i := range tracing.MaxSeries {
			o.Observe(&recent, &tracing.Call{Method: "GET", Status: i}, false, 0)
		}
		a.answers(11*time.Minute, tracing.Receipt{}, nil)
		o.Observe(&idle, &tracing.Call{Method: "PUT"}, false, 0)
		o.Observe(&idle, &tracing.Call{Method: "POST"}, false, 0)
		a.answers(time.Minute, tracing.Receipt{}, nil)
		for call, want := range map[tracing.Call]uint64{
			{GRPC: true, Method: tracing.Other}: 400, {GRPC: true, Method: "a.B/499"}: 1, {}: 202, {Method: "PUT"}: 2, {Method: "POST"}: 1,
		} {
			if a.calls[call] != want {
				t.Errorf("%+v: %d, want %d", call, a.calls[call], want)
			}
		}
	})
}

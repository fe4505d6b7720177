package query

import (
	"context"
	"encoding/json"
	"sync"
	"time"

	"github.com/meshd/meshd/internal/fair"
	"github.com/meshd/meshd/proxy/flow"
)

const (
	// maxExtension limits how much an elastic timeout grows. An alert scan must end well within the period that it covers.
	maxExtension = 15 * time.Second
	// backlogNotice is the message with which a server reports that it is still reading its hosts' responses.
	backlogNotice = `{"backlog":true}`
)

type backlogKey struct{}

// backlogReporter returns the function to call after each step of a backlog, or nil if ctx has no elastic timeout.
func backlogReporter(ctx context.Context) func() {
	report, _ := ctx.Value(backlogKey{}).(func())
	return report
}

// WithElasticTimeout returns a context for background work that needs every host's response. Its queries wait for a
// server that has a backlog of responses, and that time doesn't count toward the timeout. Time spent waiting for a dead
// host or server does count. After the timeout, the context's cause is context.DeadlineExceeded.
func WithElasticTimeout(parent context.Context, timeout time.Duration) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(parent)
	timer := time.AfterFunc(timeout, func() { cancel(context.DeadlineExceeded) })

	var mu sync.Mutex
	var extension time.Duration
	deadline, reported := time.Now().Add(timeout), time.Now()

	extend := func() {
		if outer := backlogReporter(parent); outer != nil {
			outer()
		}

		mu.Lock()
		defer mu.Unlock()

		// Concurrent queries report the same period, and a busy server reports late.
		extension += min(time.Since(reported), 2*overtimeStep)
		reported = time.Now()
		timer.Reset(time.Until(deadline) + min(extension, maxExtension))
	}

	return context.WithValue(ctx, backlogKey{}, extend), func() {
		timer.Stop()
		cancel(nil)
	}
}

// A peerQuery is a query for another server's hosts.
type peerQuery struct {
	flow.Query

	// Elastic asks the server to finish its backlog, and to send backlogNotice meanwhile.
	Elastic bool `json:"elastic,omitempty"`
}

func encodeForPeers(ctx context.Context, q flow.Query) ([]byte, error) {
	q.Owner = fair.OwnerOf(ctx)
	return json.Marshal(peerQuery{Query: q, Elastic: backlogReporter(ctx) != nil})
}

// sendBacklogNotices returns the context and the emit function for serving an elastic peerQuery.
func sendBacklogNotices(ctx context.Context, emit func([]byte) error) (context.Context, func([]byte) error) {
	var mu sync.Mutex
	send := func(message []byte) error {
		mu.Lock()
		defer mu.Unlock()

		return emit(message)
	}

	report := func() { _ = send([]byte(backlogNotice)) } // a broken stream also cancels ctx

	return context.WithValue(ctx, backlogKey{}, report), send
}

// relay is like Ask, but backlog notices extend the timeout of ctx instead of reaching emit.
func (p Peer) relay(ctx context.Context, query []byte, emit func([]byte) error) error {
	report := backlogReporter(ctx)

	return p.Ask(ctx, query, func(message []byte) error {
		if report == nil || string(message) != backlogNotice {
			return emit(message)
		}

		report()
		return nil
	})
}

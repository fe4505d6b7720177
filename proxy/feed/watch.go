package feed

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/proxy/flow"
)

// maxQueries bounds the queries in progress.
const maxQueries = 64

// ErrQueries is wrapped when too many queries are in progress.
var ErrQueries = errors.New("too many queries are in progress on this host")

// A Watcher serves queries about a proxy's traffic.
type Watcher interface {
	// Watch calls emit with each chunk of the response, until it is complete, ctx is done or emit fails. emit may block while the agent
	// isn't reading.
	Watch(ctx context.Context, q flow.Query, emit func(flow.Answer) error) error
}

// Query starts a query on a proxy, or cancels it if Stop is set.
type Query struct {
	ID    uint64     `json:"id"`
	Query flow.Query `json:"query,omitzero"`
	Stop  bool       `json:"stop,omitempty"`
}

// Answer is one chunk of the response to the query with the same ID. The last chunk has Done set.
type Answer struct {
	ID     uint64      `json:"id"`
	Answer flow.Answer `json:"answer"`
}

// openQuery is a query in progress.
type openQuery struct {
	query   flow.Query
	deliver func(flow.Answer)
	// pending are the sessions that have not answered completely.
	pending map[*session]struct{}
	// done is closed when pending becomes empty, unless the query is open-ended.
	done   chan struct{}
	closed bool
}

// check closes done if all sessions have answered.
func (q *openQuery) check() {
	if len(q.pending) == 0 && !q.closed && !q.query.Lasting() {
		q.closed = true
		close(q.done)
	}
}

// Ask sends a query to every connected proxy process and, if the query is open-ended, to those that connect later. It calls deliver
// with response chunks as they arrive, from several goroutines; deliver must not block. Ask returns nil when ctx is done or all
// processes have responded. Errors wrap flow.ErrQuery or ErrQueries.
func (s *Server) Ask(ctx context.Context, q flow.Query, deliver func(flow.Answer)) error {
	if err := q.Validate(); err != nil {
		return fmt.Errorf("query proxies: %w", err)
	}
	a := &openQuery{query: q, deliver: deliver, pending: map[*session]struct{}{}, done: make(chan struct{})}
	s.mu.Lock()
	if len(s.queries) >= maxQueries {
		s.mu.Unlock()
		return fmt.Errorf("query proxies: %w (maximum %d)", ErrQueries, maxQueries)
	}
	s.seq++
	id := s.seq
	s.queries[id] = a
	for sess := range s.sessions {
		sess.ask(id, a)
	}
	a.check()
	s.mu.Unlock()
	select {
	case <-ctx.Done():
	case <-a.done:
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.queries, id)
	for sess := range a.pending {
		sess.enqueue(Frame{Query: &Query{ID: id, Stop: true}})
	}
	return nil
}

// ask sends a query to one session. Server.mu is held, here and below.
func (s *session) ask(id uint64, q *openQuery) {
	q.pending[s] = struct{}{}
	s.enqueue(Frame{Query: &Query{ID: id, Query: q.query}})
}

// sendOpenQueries sends the open-ended queries to a new session.
func (s *Server) sendOpenQueries(sess *session) {
	for id, a := range s.queries {
		if a.query.Lasting() {
			sess.ask(id, a)
		}
	}
}

// lostQueries removes a closed session from all pending queries.
func (s *Server) lostQueries(sess *session) {
	for _, a := range s.queries {
		delete(a.pending, sess)
		a.check()
	}
}

// answered forwards a partial response to the query's caller.
func (s *Server) answered(sess *session, piece *Answer) {
	s.mu.Lock()
	a := s.queries[piece.ID]
	asked := false
	if a != nil {
		_, asked = a.pending[sess]
	}
	s.mu.Unlock()
	if !asked { // it was canceled
		return
	}
	a.deliver(piece.Answer)
	if !piece.Answer.Done {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(a.pending, sess)
	a.check()
}

// query starts or cancels a query from the agent. Only Run's goroutine calls it.
func (c *Client) query(ctx context.Context, q *Query) {
	if stop := c.answering[q.ID]; stop != nil {
		stop()
		delete(c.answering, q.ID)
	}
	if q.Stop {
		return
	}
	if c.cfg.Watcher == nil || len(c.answering) >= maxQueries {
		busy := flow.Answer{Done: true, Error: "this proxy cannot answer queries right now", ErrorCode: flow.ErrorOther}
		c.write(ctx, Frame{Answer: &Answer{ID: q.ID, Answer: busy}})
		return
	}
	ctx, cancel := context.WithCancel(ctx)
	c.answering[q.ID] = cancel
	c.answers.Go(func() {
		defer cancel()
		emit := func(a flow.Answer) error {
			select {
			case c.pieces <- Answer{ID: q.ID, Answer: a}:
				return nil
			case <-ctx.Done():
				return context.Cause(ctx)
			}
		}
		_ = respond(ctx, c.cfg.Watcher, q.Query, emit) // it fails if the query was canceled
	})
}

// respond emits the chunks of a query's response. A one-shot query's last chunk carries Done, so most responses take a single frame.
func respond(ctx context.Context, watcher Watcher, q flow.Query, emit func(flow.Answer) error) error {
	var held *flow.Answer

	failure := watcher.Watch(ctx, q, func(chunk flow.Answer) error {
		if q.Lasting() {
			return emit(chunk)
		}

		previous := held
		held = &chunk
		if previous == nil {
			return nil
		}

		return emit(*previous)
	})

	if failure == nil {
		last := cmp.Or(held, &flow.Answer{})
		last.Done = true

		return emit(*last)
	}

	// Agents ignore the content of a chunk that has an error.
	if held != nil {
		if err := emit(*held); err != nil {
			return err
		}
	}

	return emit(flow.Answer{Done: true, Error: failure.Error(), ErrorCode: causes.OfQuery(failure)})
}

// piece sends a piece of an answer, unless the query was canceled.
func (c *Client) piece(ctx context.Context, a Answer) {
	stop := c.answering[a.ID]
	if stop == nil {
		return
	}
	c.write(ctx, Frame{Answer: &a})
	if a.Answer.Done {
		delete(c.answering, a.ID)
	}
}

// forgetQueries ends all answers, because the agent is gone.
func (c *Client) forgetQueries() {
	for id, stop := range c.answering {
		stop()
		delete(c.answering, id)
	}
}

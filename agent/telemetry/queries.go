package telemetry

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/meshd/meshd/agent/proxyhost"
	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/internal/fair"
	"github.com/meshd/meshd/internal/hostcommand"
	"github.com/meshd/meshd/internal/observation"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/server/meshpb"
)

const (
	// queryRetry is the delay, before jitter, until the query stream is reopened.
	queryRetry = 2 * time.Second
	// queryTimeout is how long the host's proxies have to answer a one-shot query.
	queryTimeout = 2 * time.Second
	// maxServerQueries limits concurrent queries from the servers, shared fairly among teams. The admin socket and the servers' own
	// work each get queryReserve more. That leaves 16 of a proxy's 64 slots for this host.
	maxServerQueries, queryReserve = 32, 8
)

var (
	// ErrProxyLate is wrapped when a proxy misses the deadline of a query.
	ErrProxyLate = causes.ErrProxyTimeout
	// ErrNoProxy is returned when a query needs a proxy and none is attached.
	ErrNoProxy        = errors.New("mesh-proxy is not connected to the agent")
	errTooManyQueries = errors.New("this host has too many queries in progress")
)

// Ask sends a one-shot query to all attached proxies. After queryTimeout, it returns the answers received so far.
func (svc *Service) Ask(ctx context.Context, q flow.Query) ([]flow.Answer, error) {
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	var mu sync.Mutex
	var all []flow.Answer
	err := svc.cfg.Proxies.Ask(ctx, q, func(a flow.Answer) {
		mu.Lock()
		defer mu.Unlock()
		all = append(all, a)
	})
	mu.Lock()
	defer mu.Unlock()
	return slices.Clone(all), err
}

// Watch answers a query about the traffic of this host's proxies. It blocks until the
// answer is complete, ctx is done, or emit fails. A slow emit never delays a proxy.
func (svc *Service) Watch(ctx context.Context, q flow.Query, emit func(flow.Answer) error) error {
	if err := q.Validate(); err != nil {
		return err
	}
	if svc.cfg.Envoy { // an empty result would look like no traffic
		return proxyhost.ErrEnvoy
	}
	asking, cancel := context.WithCancel(ctx)
	defer cancel()
	if !q.Lasting() {
		asking, cancel = context.WithTimeout(asking, queryTimeout)
		defer cancel()
	}
	box := flow.NewMailbox(q)
	if q.Lasting() && len(svc.cfg.Proxies.Status()) == 0 { // tell the reader that the watch has started
		box.Put(flow.Answer{Caught: true})
	}
	ended := make(chan struct{})
	var asked error
	var problem atomic.Pointer[error]
	var answered atomic.Bool
	go func() {
		defer close(ended)
		asked = svc.cfg.Proxies.Ask(asking, q, func(a flow.Answer) {
			if a.Done {
				answered.Store(true)
			}
			if a.Error != "" {
				problem.Store(new(causes.AnswerError(&a)))
			}
			if a.Sample != nil {
				a.Sample.Node = svc.cfg.Node
			}
			for i := range a.Records {
				a.Records[i].Node = svc.cfg.Node
			}
			box.Put(a)
		})
	}()
	err := box.Drain(ctx, ended, func(a flow.Answer) error {
		for _, piece := range a.Pieces() {
			if err := emit(piece); err != nil {
				return err
			}
		}
		return nil
	})
	if errors.Is(asking.Err(), context.DeadlineExceeded) && ctx.Err() == nil {
		err = errors.Join(err, ErrProxyLate)
	}
	cancel()
	<-ended
	proxyErr := problem.Load()
	if proxyErr != nil && ctx.Err() == nil {
		err = errors.Join(err, *proxyErr)
	}
	if err = errors.Join(err, asked); err == nil && q.Want == flow.Sessions && !answered.Load() {
		return ErrNoProxy // a proxy can have open sessions without being attached
	}
	return err
}

// AnswerQueries answers the servers' queries until ctx is done. Queries use their own stream, separate from the view stream.
func (svc *Service) AnswerQueries(ctx context.Context) error {
	for ctx.Err() == nil {
		client, changed := svc.cfg.Identity.Client()
		var again <-chan time.Time
		if client != nil {
			err := svc.answerStream(ctx, client)
			svc.cfg.Log.DebugContext(ctx, "query stream closed", slog.Any("error", err))
			again = time.After(retry.Spread(queryRetry))
		}
		select {
		case <-again:
		case <-changed:
		case <-ctx.Done():
		}
	}
	return nil
}

// queryStream is the agent's side of a stream on which a server sends queries.
type queryStream struct {
	owner  *Service
	stream grpc.BidiStreamingClient[meshpb.WatchAnswer, meshpb.WatchQuery]
	send   sync.Mutex // one answer at a time
	slots  *fair.Pool

	mu      sync.Mutex
	running map[uint64]context.CancelFunc
	tasks   sync.WaitGroup
}

// answerStream serves one stream until it breaks or ctx is done.
func (svc *Service) answerStream(ctx context.Context, client meshpb.MeshClient) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	if svc.cfg.OptedIn {
		ctx = metadata.AppendToOutgoingContext(ctx, observation.OptInHeader, "true")
	}
	stream, err := client.Watch(ctx)
	if err != nil {
		return err
	}
	s := &queryStream{owner: svc, stream: stream, slots: fair.NewPool(maxServerQueries, queryReserve), running: map[uint64]context.CancelFunc{}}
	defer s.tasks.Wait()
	defer cancel()
	for {
		m, err := stream.Recv()
		if err != nil {
			return err
		}
		s.receive(ctx, m)
	}
}

// receive starts answering a query. A second message with the same ID cancels it.
func (s *queryStream) receive(ctx context.Context, m *meshpb.WatchQuery) {
	id := m.GetId()
	s.mu.Lock()
	defer s.mu.Unlock()
	if stop := s.running[id]; stop != nil {
		stop()
		return
	}
	if len(m.GetQuery()) == 0 {
		return
	}
	ctx, cancel := context.WithCancel(ctx)
	s.running[id] = cancel
	s.tasks.Go(func() {
		defer cancel()
		done := false
		send := func(a flow.Answer) error {
			err := s.answer(id, a)
			done = a.Done && err == nil
			return err
		}
		last := flow.Answer{Done: true}
		if err := s.run(ctx, m.GetQuery(), send); err != nil {
			last.Error, last.ErrorCode = err.Error(), causes.OfQuery(err)
		}
		if !done {
			_ = send(last) // fails only if the stream has ended
		}
		s.mu.Lock()
		defer s.mu.Unlock()
		delete(s.running, id)
	})
}

// run answers one query, or performs one command.
func (s *queryStream) run(ctx context.Context, query []byte, emit func(flow.Answer) error) (err error) {
	var q flow.Query
	if err := json.Unmarshal(query, &q); err != nil {
		return fmt.Errorf("cannot parse the query: %w", err)
	}
	ctx, release, err := s.slots.Acquire(fair.WithOwner(ctx, q.Owner))
	if err != nil {
		return fmt.Errorf("%w: %w", errTooManyQueries, err)
	}
	defer func() {
		if release(); errors.Is(context.Cause(ctx), fair.ErrPreempted) {
			err = fmt.Errorf("%w: %w", errTooManyQueries, fair.ErrPreempted)
		}
	}()
	if command, ok := hostcommand.Decode(query); ok {
		return s.owner.runCommand(ctx, command, emit)
	}
	if q.Want == flow.Memory {
		return s.owner.answerMemory(ctx, q, emit)
	}
	if q.Want == flow.Direct && q.Detail != nil {
		return s.owner.answerPathTest(ctx, *q.Detail, emit)
	}
	if q.Want == flow.Direct {
		return s.owner.answerDirect(ctx, emit)
	}
	return s.owner.Watch(ctx, q, emit)
}

// answer sends part of a result. It blocks while the server isn't reading, which delays only other answers.
func (s *queryStream) answer(id uint64, a flow.Answer) error {
	data, err := tally.EncodeAnswer(a)
	if err != nil {
		return err
	}
	s.send.Lock()
	defer s.send.Unlock()
	return s.stream.Send(&meshpb.WatchAnswer{Id: id, Answer: data})
}

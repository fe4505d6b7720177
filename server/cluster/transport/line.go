package transport

import (
	"context"
	"errors"
	"runtime"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/meshd/meshd/server/meshpb"
)

const (
	// linePause is the delay between a line closing and the next attempt to open one.
	linePause = time.Second
	// lineBytes is the message size at which no more requests are added.
	lineBytes = 256 << 10
	// lineAnswers limits the responses that are batched with the first one in a message.
	lineAnswers = 128
)

// errNotSent means that a line didn't send a request.
var errNotSent = errors.New("the request was not sent")

// line is a ForwardAll stream, which batches concurrent requests, and their responses, into shared messages. It is only an optimization: a
// request that it didn't send goes out as a separate call.
type line struct {
	mu      sync.Mutex
	running bool      // run has not returned
	ended   time.Time // when run last returned
	wake    chan struct{}
	open    bool // the other server accepts requests
	serial  uint64
	queue   []*ticket          // not yet sent
	sent    map[uint64]*ticket // sent and awaiting a response
}

// ticket is one request on a line.
type ticket struct {
	call  *meshpb.ForwardCall
	done  chan struct{} // closed when reply or err is set
	reply []byte
	err   error
}

// forward is like the Forward RPC, and returns its errors or errNotSent.
func (l *line) forward(ctx context.Context, client meshpb.PeerClient, request []byte) ([]byte, error) {
	t := l.enter(ctx, client, request)
	if t == nil {
		return nil, errNotSent
	}
	select {
	case <-t.done:
		return t.reply, t.err
	case <-ctx.Done():
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if i := slices.Index(l.queue, t); i >= 0 {
		l.queue = slices.Delete(l.queue, i, i+1)
		return nil, errNotSent
	}
	delete(l.sent, t.call.GetId())
	return nil, ctx.Err()
}

// enter queues a request and returns its ticket, or nil if the line isn't open or the request is too large. If the line is down, enter
// starts opening it for later requests.
func (l *line) enter(ctx context.Context, client meshpb.PeerClient, request []byte) *ticket {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.running && time.Since(l.ended) > linePause {
		l.running, l.wake, l.sent = true, make(chan struct{}, 1), map[uint64]*ticket{}
		go l.run(context.WithoutCancel(ctx), client, l.wake) // it ends with the connection
	}
	if !l.open || len(request) > lineBytes || ctx.Err() != nil {
		return nil
	}
	l.serial++
	t := &ticket{call: &meshpb.ForwardCall{Id: l.serial, Request: request}, done: make(chan struct{})}
	l.queue = append(l.queue, t)
	l.nudge()
	return t
}

// nudge wakes send. mu must be held.
func (l *line) nudge() {
	select {
	case l.wake <- struct{}{}:
	default:
	}
}

// run operates one stream until it closes.
func (l *line) run(ctx context.Context, client meshpb.PeerClient, wake <-chan struct{}) {
	ctx, cancel := context.WithCancel(ctx)
	var sender sync.WaitGroup
	stream, err := client.ForwardAll(ctx)
	if err == nil {
		_, err = stream.Recv() // confirms that the other server supports the RPC
	}
	if err == nil {
		l.mu.Lock()
		l.open = true
		l.mu.Unlock()
		sender.Go(func() { l.send(ctx, stream, wake) })
		err = l.receive(stream)
	}
	cancel()
	sender.Wait()
	l.mu.Lock()
	defer l.mu.Unlock()
	l.shut()
	for _, t := range l.sent {
		// Never use the stream's own status code, because one of the codes would imply that nothing was applied.
		t.err = status.Error(codes.Unavailable, status.Convert(err).Message())
		close(t.done)
	}
	l.running, l.ended, l.sent = false, time.Now(), nil
}

// shut stops accepting requests, and fails the unsent ones with errNotSent. mu must be held.
func (l *line) shut() {
	for _, t := range l.queue {
		t.err = errNotSent
		close(t.done)
	}
	l.open, l.queue = false, nil
	l.nudge()
}

type lineClient = grpc.BidiStreamingClient[meshpb.ForwardCalls, meshpb.ForwardAnswers]

// send sends queued requests until the line is shut. It ignores stream errors, which receive reports.
func (l *line) send(ctx context.Context, stream lineClient, wake <-chan struct{}) {
	for {
		select {
		case <-wake:
		case <-ctx.Done():
			return
		}
		runtime.Gosched() // let imminent requests join the batch
		calls, open := l.take()
		if !open {
			_ = stream.CloseSend() // it never fails
			return
		}
		if len(calls) > 0 && stream.Send(&meshpb.ForwardCalls{Calls: calls}) != nil {
			return
		}
	}
}

// take returns the requests of the next message. From now on they count as sent.
func (l *line) take() (calls []*meshpb.ForwardCall, open bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	size := 0
	for _, t := range l.queue {
		if size >= lineBytes {
			l.nudge()
			break
		}
		calls, size = append(calls, t.call), size+len(t.call.GetRequest())
		l.sent[t.call.GetId()] = t
	}
	l.queue = slices.Delete(l.queue, 0, len(calls))
	return calls, l.open
}

// receive dispatches responses until the stream ends.
func (l *line) receive(stream lineClient) error {
	for {
		m, err := stream.Recv()
		if err != nil {
			return err
		}
		l.mu.Lock()
		for _, a := range m.GetAnswers() {
			if t := l.sent[a.GetId()]; t != nil { // else its caller has given up
				delete(l.sent, a.GetId())
				t.reply, t.err = a.GetReply(), status.Error(codes.Code(a.GetCode()), a.GetError())
				close(t.done)
			}
		}
		if m.GetEnding() {
			l.shut()
		}
		l.mu.Unlock()
	}
}

type lineServer = grpc.BidiStreamingServer[meshpb.ForwardCalls, meshpb.ForwardAnswers]

// ForwardAll implements meshpb.PeerServer.
func (s *service) ForwardAll(stream lineServer) error {
	answers := make(chan *meshpb.ForwardAnswer, maxStreams)
	go s.answerAll(stream, answers) // exits when the stream closes, after this function returns
	stopping := s.stopping
	for m := new(meshpb.ForwardAnswers); ; {
		if err := stream.Send(m); err != nil {
			return err
		}
		select {
		case <-stopping:
			m, stopping = &meshpb.ForwardAnswers{Ending: true}, nil
		case a, more := <-answers:
			if !more {
				return nil
			}
			runtime.Gosched() // let other responses join the batch
			m = &meshpb.ForwardAnswers{Answers: []*meshpb.ForwardAnswer{a}}
			for range min(len(answers), lineAnswers) {
				m.Answers = append(m.Answers, <-answers)
			}
		}
	}
}

// answerAll serves a stream's requests concurrently. It closes answers after the last response.
func (s *service) answerAll(stream lineServer, answers chan<- *meshpb.ForwardAnswer) {
	defer close(answers)
	var calls errgroup.Group
	calls.SetLimit(maxStreams)
	defer func() { _ = calls.Wait() }() // they return nil
	ctx := stream.Context()
	for {
		m, err := stream.Recv()
		if err != nil {
			return
		}
		for _, call := range m.GetCalls() {
			calls.Go(func() error {
				r, err := s.Forward(ctx, &meshpb.ForwardRequest{Request: call.GetRequest()})
				failure := status.Convert(err)
				a := &meshpb.ForwardAnswer{
					Id: call.GetId(), Reply: r.GetReply(), Code: uint32(failure.Code()), Error: strings.ToValidUTF8(failure.Message(), "?"),
				}
				select {
				case answers <- a:
				case <-ctx.Done():
				}
				return nil
			})
		}
	}
}

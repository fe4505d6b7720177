package dataplane

import (
	"errors"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/l7"
)

var errTooLate = errors.New("the caller's deadline has passed")

// times are the deadlines of a request. The zero time means no deadline. The pools enforce them, because they already have timers.
type times struct {
	own    time.Time // the client's grpc-timeout
	end    time.Time // own or max_stream; applies even to a streaming response
	answer time.Time // applies until the response starts streaming
}

func (t *times) first() time.Time { return earlier(t.end, t.answer) }

// deadlineRounding is how early a deadline can expire at the next hop, whose copy is rounded down.
const deadlineRounding = 10 * time.Millisecond

func (t *times) clientDeadlineHit(now time.Time) bool {
	return !t.own.IsZero() && passed(t.own, now.Add(deadlineRounding))
}

func earlier(a, b time.Time) time.Time {
	if a.IsZero() || !b.IsZero() && b.Before(a) {
		return b
	}
	return a
}

func later(a, b time.Time) time.Time {
	if b.After(a) {
		return b
	}

	return a
}

// after returns the deadline for a timeout, or the zero time if d is 0.
func after(now time.Time, d catalog.Duration) time.Time {
	if d == 0 {
		return time.Time{}
	}
	return now.Add(d.Std())
}

func passed(deadline, now time.Time) bool { return !deadline.IsZero() && !now.Before(deadline) }

// deadlineStage sets the deadlines of a request, and lifts those that end when the response begins or streams.
type deadlineStage struct {
	stageBase
	counting bool
	message  firstMessage
}

func (s *deadlineStage) forward() l7.Response {
	r := s.r
	now, limits := r.routing.now, &r.routing.to.Timeouts
	r.times.end = earlier(r.times.own, after(now, limits.MaxStream))
	r.times.answer = earlier(r.parent.deadline, after(now, limits.Request))
	r.ex.Idle = r.routing.to.idle
	s.Response, s.counting = s.pass(), false
	return s
}

// Head implements l7.Response.
func (s *deadlineStage) Head(w l7.Waker) (*l7.ResponseHead, error) {
	head, err := s.Response.Head(w)
	switch r := s.r; {
	case err != nil || r.ex.Deadline.IsZero() || !final(head):
	case head.Status == 101, head.Length < 0 && (!r.grpc || r.ex.IsGRPCText()):
		r.extend(r.times.end)
	default:
		r.extend(r.times.first())
		s.counting, s.message = r.grpc && !r.times.answer.IsZero(), firstMessage{}
	}
	return head, err
}

// Next implements l7.Body.
func (s *deadlineStage) Next(limit int, w l7.Waker) ([]byte, error) {
	part, err := s.Response.Next(limit, w)
	if s.counting && s.message.exceededBy(part) {
		s.counting = false
		s.r.extend(s.r.times.end)
	}
	return part, err
}

// extend replaces the deadline of the call whose response has begun.
func (r *request) extend(deadline time.Time) {
	if !r.ex.Deadline.Equal(deadline) {
		r.ex.Deadline = deadline
		r.try.call.SetDeadline(deadline)
	}
}

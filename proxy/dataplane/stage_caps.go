package dataplane

import (
	"errors"
	"sync/atomic"

	"github.com/meshd/meshd/proxy/balance"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/l7"
)

// breakerStage counts a request against its destination's circuit breaker limits until the request is canceled or closed.
type breakerStage struct{ stageBase }

func (s *breakerStage) forward() l7.Response {
	to := s.r.routing.to
	if over := to.breaker.takeRequest(to.shares(s.r.version)); over != "" {
		return s.r.fail(to.overflowed(over))
	}
	s.r.slots.cluster.Store(to.breaker.load)
	return s.pass()
}

// overflowed counts a request rejected by a circuit breaker limit, and returns its error.
func (d *destination) overflowed(limit string) *l7.Error {
	d.overflow(limit)
	cause := &limitError{d.describeLimit(limit)}

	return &l7.Error{Reason: l7.Overload, Detail: cause.Error(), Err: cause}
}

// dialOverflowed is like overflowed, for an error that wraps link.ErrOverflow.
func (d *destination) dialOverflowed(err error) *l7.Error {
	if errors.Is(err, errPendingLimit) {
		return d.overflowed(capPending)
	}

	// It waited too long behind other attempts, which no configurable limit would change.
	d.overflow(capPending)

	return &l7.Error{Reason: l7.Overload, Detail: link.ErrOverflow.Error()}
}

// slots holds the in-flight counters that a request has incremented. Cancel releases them, on any goroutine, because Close can come
// much later: an HTTP/2 stream is closed by its connection's writer, while the reader keeps accepting requests.
type slots struct {
	cluster  atomic.Pointer[load]
	instance atomic.Pointer[balance.State] // of the current attempt
}

func (s *slots) releaseCluster() {
	if l := s.cluster.Swap(nil); l != nil {
		l.requests.Add(-1)
	}
}

func (s *slots) releaseInstance() {
	if state := s.instance.Swap(nil); state != nil {
		state.End()
	}
}

package dataplane

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/internal/share"
	"github.com/meshd/meshd/proxy/l7"
)

// sender is the last stage of both chains. It holds the call made through a pool.
type sender struct{ stageBase }

func (s *sender) send(up l7.Upstream) {
	r := s.r
	if !r.ex.Deadline.IsZero() {
		r.announce(r.routing.now)
		r.ex.Sender = s
	}
	r.try.call, r.try.began = up.Forward(r.ex), r.routing.now
	s.Response = r.try.call
	r.waitFor(r.try.call)
}

// Connected implements l7.Exchange.Sender. It deducts the connection setup time from the advertised timeouts.
func (s *sender) Connected() { s.r.announce(time.Now()) }

// announce writes the remaining timeouts into the request headers.
func (r *request) announce(now time.Time) {
	if !r.times.own.IsZero() { // exclude mesh timeouts: they stop when a stream starts, but grpc-timeout doesn't
		r.setTimeout(fieldTimeout, r.times.own.Sub(now))
	}
	if r.in == nil && !r.ex.Deadline.IsZero() {
		r.setTimeout(l7.FieldTimeout, r.ex.Deadline.Sub(now))
	}
}

func (r *request) setTimeout(name string, left time.Duration) {
	from := len(r.scratch)
	r.scratch = appendTimeout(r.scratch, max(left, 0))
	r.ex.Request.Fields.Set(bytesOf(name), r.scratch[from:])
}

// Close implements l7.Response.
func (s *sender) Close() {
	r := s.r
	if r.plane.telemetry.access.Enabled() {
		r.try.dialed = r.try.call.Dialed()
	}
	r.try.call = nil
	r.waitFor(nil)
	s.stageBase.Close()
}

// callStage sends one attempt to the destination's proxy, and records the response.
type callStage struct{ sender }

func (s *callStage) forward() l7.Response {
	r := s.r
	fields := &r.ex.Request.Fields
	if r.attempts > 1 { // this attempt may have another destination, without a time-out
		*fields = slices.DeleteFunc(*fields, func(f http1.Field) bool {
			return http1.EqualFold(f.Name, l7.FieldTimeout) || http1.EqualFold(f.Name, l7.FieldWait) || http1.EqualFold(f.Name, l7.FieldWaitFor)
		})
	}
	if r.routing.lastChance() {
		*fields = append(*fields, s.waitField())
	}

	r.ex.ConnectBy = r.routing.connectBy(r.try.endpoint)
	if passed(r.ex.Deadline, r.ex.ConnectBy) {
		r.ex.ConnectBy = time.Time{}
	}

	switch {
	case !r.covered && !r.parent.retries:
	case r.attempts > 1:
		fields.Set(bytesOf(l7.FieldRetry), bytesOf("1"))
	default: // the client's own mesh headers are gone, so there is nothing to replace
		*fields = append(*fields, http1.Field{Name: bytesOf(l7.FieldRetry), Value: bytesOf("1"), ID: http1.MeshHeader})
	}
	if override := r.routing.asked.Override; override != "" {
		fields.Set(bytesOf(l7.FieldRoute), bytesOf(override))
	}
	if r.routing.route.namesRules && !r.mirrored {
		s.nameRules()
	}
	if r.ex.AwaitReady {
		r.ex.Replay.AllowGrowth(&r.plane.replayBudget, &r.try.endpoint.links.Distant)
	}
	s.send(r.try.endpoint.upstream(r.version, r.ex.Upgrade))
	return s
}

// waitField returns the field that makes the destination's proxy wait at a full accept queue.
func (s *callStage) waitField() http1.Field {
	r := s.r

	limit := r.routing.to.patience
	if limit == 0 {
		return http1.Field{Name: bytesOf(l7.FieldWait), Value: bytesOf("1"), ID: http1.MeshHeader}
	}

	if outage := r.routing.outage; outage.bounded() {
		limit = max(outage.until.Sub(r.routing.now), 0)
	}

	from := len(r.scratch)
	r.scratch = appendTimeout(r.scratch, limit)

	return http1.Field{Name: bytesOf(l7.FieldWait), Value: r.scratch[from:], ID: http1.MeshHeader}
}

// Head implements l7.Response.
func (s *callStage) Head(w l7.Waker) (*l7.ResponseHead, error) {
	head, err := s.Response.Head(w)
	if pending(err) || err == nil && !final(head) {
		return head, err
	}
	r := s.r
	r.try.answered = r.routing.now.Add(time.Since(r.routing.now)) // one clock, where time.Now reads two
	if err == nil {
		r.try.noteHead(head, r.grpc)
		return head, nil
	}
	failure := l7.AsError(err)
	refusal := r.conn.dialRefusal(err)
	switch {
	case failure.Reason == l7.Timeout && passed(r.ex.ConnectBy, r.try.answered) && !r.try.call.Sent():
		failure = &l7.Error{Reason: l7.ConnectFailed, Err: r.try.endpoint.links.Attempts.LastTimeout()}
		r.try.timeout = failure
	case errors.Is(err, link.ErrOverflow) && link.IsTimeout(err) && (failure.Reason == l7.ConnectFailed || !r.try.endpoint.responsive()):
		r.try.timeout = err // it queued behind attempts that timed out, or left the queue to follow a new route
	case refusal != nil:
		failure, r.try.local = overloadError(refusal), refusal.Resource != share.Ports // another address has its own ports
		r.ex.Record.Endpoint = ""
	case errors.Is(err, link.ErrOverflow):
		failure, r.try.local = r.routing.to.dialOverflowed(err), true
	case errors.Is(err, ca.ErrNoLeaf):
		failure, r.try.local = &l7.Error{Reason: l7.NoLeaf, Detail: certificateCause(r.try.endpoint, err), Err: err}, true
		r.ex.Record.Endpoint = "" // no instance is to blame
	case failure.Reason == l7.ConnectFailed:
		if link.IsTimeout(err) {
			r.try.timeout = err
		}

		r.plane.telemetry.endpointFailed(context.Background(), r.try.endpoint, err)
		if cause := certificateCause(r.try.endpoint, err); cause != "" && !r.try.endpoint.key.relayed {
			failure = &l7.Error{Reason: l7.ConnectFailed, Detail: cause, Err: failure.Err}
		} else if r.try.endpoint.key.relayed {
			failure = &l7.Error{Reason: l7.ConnectFailed, Detail: "the instance is behind a mesh gateway; run: meshctl peers", Err: failure.Err}
		}
	}
	r.try.noteError(failure, r.grpc)
	// A pool reconnects only for a request that is safe to repeat, so another instance can take it if that fails.
	r.try.undelivered = !r.try.call.Sent() || failure.Reason == l7.ConnectFailed
	r.try.local = r.try.local || r.isCanceled()
	return nil, failure
}

// Next implements l7.Body.
func (s *callStage) Next(limit int, w l7.Waker) ([]byte, error) {
	part, err := s.Response.Next(limit, w)
	if broken(err) {
		s.r.try.noteError(l7.AsError(err), s.r.grpc)
	} else if s.r.grpc && complete(err) {
		s.r.try.noteStatus(s.Trailers())
	}
	return part, err
}

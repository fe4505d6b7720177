package dataplane

import (
	"crypto/tls"
	"errors"
	"slices"
	"time"

	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/l7"
)

// toApp forwards a request that the policy allows.
func (r *request) toApp(in *inboundRoute) l7.Response {
	r.times.end = r.times.own
	if left, ok := parseTimeout(r.ex.Mesh.Timeout); ok {
		r.times.answer = r.ex.Record.Start.Add(left)
		// Stop connecting early: once the caller has timed out, it can no longer learn that the request is safe to retry.
		r.ex.ConnectBy = earlier(r.times.own, r.times.answer.Add(-left/4))
	}
	if passed(r.times.first(), r.routing.now) {
		return r.refuse(&l7.Error{Reason: l7.Timeout, Err: errTooLate})
	}
	if !in.traffic.Follow {
		r.times.answer = time.Time{}
	}
	if in.admission != nil {
		more, err := in.admission.needs(r, in)
		if err != nil {
			return r.refuse(err)
		}
		r.needs |= more
	}
	r.takeID() // the caller's proxy may have passed one on
	if in.calls {
		r.needs |= withBaggage
	}
	r.in, r.ex.Deadline = in, r.times.first()
	r.response = r.inbound.pass()
	return r
}

// deliverStage hands a request to the local application.
type deliverStage struct {
	sender
	pool l7.Upstream
}

func (s *deliverStage) forward() l7.Response {
	r := s.r
	r.addCaller(r.in)
	r.addSource(r.in)
	if r.ex.Mesh.Mirror {
		r.mirrored = true
		r.ex.Request.Fields.Add(bytesOf(l7.FieldMirror), bytesOf("1"))
	}
	if app := r.in.app; app.External() {
		app.Prepare(&r.ex.Request)
		if app.Relay != nil {
			r.in = new(*r.in)
			r.in.app = app.Relay.AppFor(&r.plane.appDialer, &r.in.Inbound, r.conn.source)
		}
		if app.Parent != nil {
			if err := r.addressToParent(app.Parent); err != nil {
				r.ex.Undelivered = true
				return r.fail(err)
			}
		}
	}
	s.pool, r.blocking = r.in.upstream(r)
	if r.ex.Mesh.Ready && r.blocking {
		r.ex.Mesh.Ready, r.ex.ReportReady = false, true
	}
	s.send(s.pool)
	return s
}

// readyNow returns the response to l7.FieldReady, for a request that can't wait for a connection to the application.
func (r *request) readyNow() *l7.ResponseHead {
	r.ex.Mesh.Ready = false
	return &l7.ResponseHead{Status: l7.StatusReady, NoBody: true}
}

// withCause adds the reason that an external host is unreachable, as a tunnel rejection does. The default advice applies only to instances
// that are down.
func withCause(err error) error {
	if e := l7.AsError(err); e.Reason == l7.ConnectFailed && e.Err != nil {
		return &l7.Error{Reason: e.Reason, Err: e.Err, Detail: cut(e.Err.Error(), flow.MaxCause)}
	}
	return err
}

// Head implements l7.Response.
func (s *deliverStage) Head(w l7.Waker) (*l7.ResponseHead, error) {
	if s.r.ex.Mesh.Ready { // the port has just changed to HTTP/2, whose pool doesn't report it
		return s.r.readyNow(), nil
	}
	head, err := s.Response.Head(w)
	for err != nil && !pending(err) && s.waitsForApp(err) {
		s.Close()
		s.send(s.pool)
		head, err = s.Response.Head(w)
	}
	if pending(err) {
		return nil, err
	}
	r := s.r
	if r.plane.telemetry.access.Enabled() || r.conn.crossesMeshes() {
		r.try.answered = time.Now()
	}
	if err != nil {
		r.ex.Undelivered = !r.try.call.Sent()

		refusal := r.conn.dialRefusal(err)
		if refusal != nil {
			return nil, overloadError(refusal)
		}

		if _, untrusted := errors.AsType[*tls.CertificateVerificationError](err); untrusted || r.in.Egress {
			err = withCause(err)
		}
		return nil, err
	}
	if r.in.Egress {
		if err := r.in.app.ParentError(head); err != nil {
			return nil, err
		}
	}
	if _, marked := head.Fields.Known(http1.MeshHeader); marked { // the caller would assume that this proxy set it
		all := len(head.Fields)
		head.Fields = slices.DeleteFunc(head.Fields, func(f http1.Field) bool { return f.ID == http1.MeshHeader })
		r.plane.telemetry.traffic.Stripped.WithLabelValues("response").Add(float64(all - len(head.Fields)))
	}
	if head.KeepAlive != nil {
		head.Fields.Add(bytesOf(l7.FieldKeepAlive), head.KeepAlive)
		head.KeepAlive = nil // it doesn't apply to the link
	}
	if final(head) {
		r.extend(r.times.end) // only the caller's proxy knows which of its timeouts still apply
	}
	return head, nil
}

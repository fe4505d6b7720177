package dataplane

import (
	"context"
	"errors"
	"io"

	"github.com/meshd/meshd/proxy/filter"
	"github.com/meshd/meshd/proxy/filterchain"
	"github.com/meshd/meshd/proxy/internal/splice"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/sock"
)

// filtersStage runs the filters that were built into the proxy, in Head, on the consumer's goroutine.
type filtersStage struct {
	stageBase
	proceed l7.ResponseHead
}

func (s *filtersStage) forward() l7.Response {
	s.r.blocking = true
	return s
}

// Head implements l7.Response.
func (s *filtersStage) Head(w l7.Waker) (*l7.ResponseHead, error) {
	r := s.r
	switch {
	case w != nil:
		return nil, l7.ErrPending
	case s.Response != nil:
	case r.ex.Mesh.Ready: // a filter may read the body before there is a connection
		return r.readyNow(), nil
	case r.ex.ExpectContinue: // a filter may read the body before the application can ask for it
		r.ex.ExpectContinue, s.proceed = false, l7.ResponseHead{Status: 100, NoBody: true}
		return &s.proceed, nil
	default:
		s.hold(r.in.admission.filters.Begin(r.ex, r.times.end))
		call := filter.Call{Source: r.conn.source, Destination: r.in.Service, Port: r.in.Port}
		if err := r.checkAfterWait(r.filters.Request(call, r.ex.Request.PolicyPath)); err != nil {
			return nil, err
		}
		s.Response = s.pass()
	}
	head, err := s.Response.Head(nil)
	if err != nil {
		return nil, r.filters.Explain(err)
	}
	if !final(head) {
		return head, nil
	}
	head, body, refusal := r.filters.Response(head, s.Response, r.try.call.Cancel)
	if refusal != nil {
		return nil, refusal
	}
	r.filtered = body
	return head, nil
}

// hold registers the run with Cancel, or unregisters it if run is nil.
func (s *filtersStage) hold(run *filterchain.Run) {
	r := s.r
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.filters = run; run != nil {
		run.Cancel(r.canceled)
	}
}

// Next implements l7.Body.
func (s *filtersStage) Next(limit int, w l7.Waker) (part []byte, err error) {
	if body := s.r.filtered; body != nil {
		part, err = body.Next(limit, w)
	} else {
		part, err = s.Response.Next(limit, w)
	}
	if broken(err) {
		err = s.r.filters.Explain(err)
	}
	return part, err
}

// Close implements l7.Response.
func (s *filtersStage) Close() {
	if run := s.r.filters; run != nil {
		s.hold(nil)
		run.Close() // first: a filter may be reading the response
	}
	s.stageBase.Close()
}

// filterSession runs the filters on an admitted TCP session. It returns nil for a port without filters. Always call stop.
func (c *connection) filterSession(ctx context.Context, in *inboundRoute) (s *filterchain.Session, stop func(), reason Reason) {
	if in.admission == nil || len(in.admission.filters) == 0 {
		return nil, func() {}, ""
	}
	ctx, cancel := context.WithCancel(ctx)
	c.mu.Lock()
	if c.stopFilters = cancel; c.cut {
		cancel()
	}
	c.mu.Unlock()
	s, err := in.admission.filters.Session(ctx, filter.Call{Source: c.source, Destination: in.Service, Port: in.Port})
	if reason = filterReason(err); reason != "" {
		c.cause = err.Error()
		c.withdraw()
	}
	return s, cancel, reason
}

// filterReason returns the reason for an error of a filter, and "" for any other.
func filterReason(err error) Reason {
	if _, ok := errors.AsType[*filter.Refusal](err); ok {
		return ReasonFilterRefused
	}
	if _, ok := errors.AsType[*filterchain.Failure](err); ok {
		return ReasonFilterFailed
	}
	return ""
}

// filteredStream is a side of a TCP session that is read through filters. Unlike a socket, it holds a buffer while it waits.
type filteredStream struct {
	sock.Duplex
	conn   *connection
	reader io.Reader
}

// filter routes the direction of a session that reads src through its filters.
func (c sessionOwner) filter(pump *splice.Pump, src sock.Duplex, d *filterchain.Direction) {
	if d.Open(src) {
		pump.Filter(&filteredStream{src, c.connection, d})
	}
}

// ReadPooled implements sock.Duplex.
func (s *filteredStream) ReadPooled(buffers sock.BufferSource) (int, error) {
	n, err := s.reader.Read(buffers.GetBuffer())
	if n == 0 {
		buffers.PutBuffer()
	}
	if reason := filterReason(err); reason != "" {
		s.conn.abort(context.Background(), reason)
	}
	return n, err
}

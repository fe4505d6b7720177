package dataplane

import (
	"errors"
	"time"

	"github.com/meshd/meshd/proxy/http2"
	"github.com/meshd/meshd/proxy/l7"
)

// minReconnectInterval is gRPC's first backoff after a refused connection.
const minReconnectInterval = time.Second

// adoptedStage ends the connection of a client of an adopted address when a direct one would have ended. Clients balance and fail over by
// the state of their connections, and one to the proxy would otherwise outlive the application's.
type adoptedStage struct{ stageBase }

func (s *adoptedStage) forward() l7.Response {
	s.Response = s.pass()
	return s
}

// Head implements l7.Response. Clients retry a reset or a refused stream on another server, but not an error response.
func (s *adoptedStage) Head(w l7.Waker) (*l7.ResponseHead, error) {
	head, err := s.Response.Head(w)
	if pending(err) {
		return nil, err
	}

	r := s.r
	unreachable := r.try.reason == l7.ConnectFailed || r.try.reason == l7.NoHealthyInstance
	lost := r.try.reason == l7.UpstreamReset && r.version == v1 // in HTTP/2, it may concern only one stream

	// A slow proxy says nothing about the application's connection.
	if e := r.try.endpoint; r.try.timeout != nil && e != nil && (e.stalled() || e.responsive()) {
		unreachable = false
	}

	if !unreachable && !lost {
		return head, err
	}

	switch {
	case r.conn.adopted.reservation == nil:
		// The client's next connect() may succeed regardless, so it needs the explanation, and must not reconnect in a loop.
		if time.Since(r.conn.started) >= minReconnectInterval {
			r.conn.retire()
		}

		return head, err
	case r.version == v1:
		return nil, &l7.Error{Reason: r.try.reason, Err: err, Reset: true}
	default:
		r.conn.retire()

		return nil, &l7.Error{Reason: r.try.reason, Err: errors.Join(&http2.ResetError{Code: http2.RefusedStream}, err), Reset: true}
	}
}

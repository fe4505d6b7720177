package dataplane

import (
	"errors"

	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/http2"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/sock"
)

// adoptedStage ends the connection of a client of an adopted address when a direct one would have ended. Clients balance and fail over by
// the state of their connections, and one to the proxy would otherwise outlive the application's.
type adoptedStage struct{ stageBase }

func (s *adoptedStage) forward() l7.Response {
	s.Response = s.pass()
	return s
}

// Head implements l7.Response.
func (s *adoptedStage) Head(w l7.Waker) (*l7.ResponseHead, error) {
	head, err := s.Response.Head(w)
	if pending(err) {
		return nil, err
	}

	r := s.r
	unreachable := r.try.reason == l7.ConnectFailed || r.try.reason == l7.NoHealthyInstance
	lost := r.try.reason == l7.UpstreamReset && r.version == v1 // in HTTP/2, it may concern only one stream

	switch {
	case unreachable, lost:
		if refusal := s.disconnectClient(err); refusal != nil {
			return nil, refusal
		}
	case err == nil && head.KeepAlive != nil && r.version == v1:
		s.relayKeepAlive(head)
	}

	return head, err
}

// disconnectClient ends the connection of a request that has found the application gone. Clients retry a reset or a refused stream on
// another server, but not an error response. It returns the error that replaces the response, or nil. cause may be nil.
func (s *adoptedStage) disconnectClient(cause error) *l7.Error {
	r := s.r
	r.conn.retire()

	switch {
	case r.conn.adopted.reservation == nil: // its next connect() may succeed regardless, so it needs the explanation
		return nil
	case r.version == v1:
		sock.Reset(r.conn.app)
		return nil
	default:
		return &l7.Error{Reason: r.try.reason, Err: errors.Join(&http2.ResetError{Code: http2.RefusedStream}, cause)}
	}
}

// relayKeepAlive tells an HTTP/1 client how long the application keeps its connection open.
func (s *adoptedStage) relayKeepAlive(head *l7.ResponseHead) {
	if http1.EqualFold(head.KeepAlive, l7.KeepAliveClose) {
		s.r.conn.retire()
		return
	}

	head.Fields.Add(bytesOf("Keep-Alive"), head.KeepAlive)
}

package dataplane

import (
	"io"

	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/l7"
)

// localResponse is a response without a body that a stage makes itself, or the failure to get one.
type localResponse struct {
	head l7.ResponseHead
	err  *l7.Error
}

// fail returns a response that fails. The server side makes the client's answer of it, unless a stage tries again.
func (r *request) fail(err *l7.Error) l7.Response {
	r.local.err = err
	return &r.local
}

// Head implements l7.Response.
func (l *localResponse) Head(l7.Waker) (*l7.ResponseHead, error) {
	if l.err != nil {
		return nil, l.err
	}
	return &l.head, nil
}

// Next implements l7.Body.
func (*localResponse) Next(int, l7.Waker) ([]byte, error) { return nil, io.EOF }

// Trailers implements l7.Body.
func (*localResponse) Trailers() http1.Fields { return nil }

// Cancel implements l7.Body.
func (*localResponse) Cancel(l7.Reason) {}

// Blocking implements l7.Body.
func (*localResponse) Blocking() bool { return false }

// Close implements l7.Response.
func (l *localResponse) Close() { l.err = nil }

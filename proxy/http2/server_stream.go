package http2

import (
	"errors"
	"io"
	"sync"

	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/l7"
)

// serverStream is one server-side exchange and the stream that carries it.
type serverStream struct {
	stream

	srv    *Server
	client *ServerConn
	ex     l7.Exchange
	head   requestHead // the memory that ex.Request points into
	puller puller      // for a response that blocks

	mu       sync.Mutex // serializes Cancel, Close and review
	response l7.Response
	servedBy *ServerConn // while response is not nil
	servedID uint32

	// Owned by the writer.
	firstHead     *l7.ResponseHead // head that the reader got from the response before the writer started
	firstHeadErr  error
	hasFirstHead  bool
	firstData     []byte // body data that was pulled along with the head
	firstErr      error
	hasFirstData  bool
	status        int
	declared      int64 // length of the body, -1 if unknown
	tunnel        bool
	replaced      bool // the response is an error response of our own
	failed        *l7.Error
	errorTrailers http1.Fields // trailers that explain why the response was cut short
	forHTTP1      bool         // the request came to the other proxy over HTTP/1
	names         []byte       // scratch space for appendHTTP1Fields
}

// Next implements [l7.Body], for the body of the request.
func (x *serverStream) Next(limit int, w l7.Waker) ([]byte, error) {
	view, err := x.stream.Next(limit, w)
	if len(view) > 0 {
		x.ex.MarkProgress()
	}
	return view, err
}

// start calls the handler, on the reader's goroutine, and asks its response for a head.
func (x *serverStream) start(refused *l7.Error) {
	c := x.client
	var resp l7.Response
	if refused != nil {
		resp = x.ex.Fail(refused)
	} else {
		resp = c.srv.cfg.Handler.Handle(&x.ex)
	}
	blocking := resp.Blocking()
	x.mu.Lock()
	x.servedBy, x.servedID = c, x.id
	if x.response = resp; blocking {
		x.response = &x.puller
		x.puller.response = resp
	}
	x.mu.Unlock()
	if !blocking {
		x.firstHead, x.firstHeadErr = resp.Head(&x.stream)
		x.hasFirstHead = x.firstHeadErr != l7.ErrPending //nolint:errorlint // never wrapped, by contract
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	x.pinned = false
	if blocking {
		x.puller.start(x)
	} else if x.hasFirstHead || x.readyAgain || x.reset {
		c.enqueue(&x.stream)
	}
}

// writeHead implements streamOwner.
func (x *serverStream) writeHead() (bool, error) {
	for {
		head, err := x.firstHead, x.firstHeadErr
		if !x.hasFirstHead {
			head, err = x.response.Head(&x.stream)
		}
		x.hasFirstHead = false
		switch {
		case err == l7.ErrPending: //nolint:errorlint // never wrapped, by contract
			return false, err
		case err != nil:
			if err := x.replace(l7.AsError(err)); err != nil {
				return false, err
			}
			continue
		case head.Status >= 200 || head.Status == 101:
			return x.writeFinalHead(head), nil
		}
		c := &x.client.conn
		mark := c.beginHead()
		c.out = c.enc.Status(c.enc.Begin(c.out), head.Status)
		x.appendFields(head)
		c.endHead(mark, x.id, false)
	}
}

// replace closes a failed response and substitutes an error response. A request that the upstream
// did not process gets REFUSED_STREAM instead, so that the client retries.
func (x *serverStream) replace(err *l7.Error) *l7.Error {
	if err.StatusCode() == 0 || err.Reset || x.replaced || unprocessed(err) {
		return err
	}
	reply := x.ex.Fail(err)
	x.mu.Lock()
	failed := x.response
	x.response = reply
	x.mu.Unlock()
	failed.Cancel(err.Reason)
	failed.Close()
	x.replaced = true
	return nil
}

// writeFinalHead writes the final head, and reports whether it ends the stream.
func (x *serverStream) writeFinalHead(head *l7.ResponseHead) bool {
	c := &x.client.conn
	status := head.Status
	if status == 101 {
		x.tunnel, status = true, 200
	}
	if x.ex.Upgrade != "" && status/100 == 2 && !x.tunnel {
		status = statusNotSwitched // a 2xx would mean that the protocol was switched
	}
	if status >= 300 && x.ex.Body != nil {
		c.mu.Lock()
		x.declined = true
		c.mu.Unlock()
	}
	x.declared = -1
	end := head.NoBody
	if !end {
		x.declared = head.Length
		x.firstData, x.firstErr = x.response.Next(maxPull, &x.stream)
		x.hasFirstData = x.firstErr != l7.ErrPending //nolint:errorlint // never wrapped, by contract
		// A body that is shorter than declared is detected after the head is written.
		end = x.firstErr == io.EOF && len(x.firstData) == 0 && x.declared <= 0 && len(x.trailers()) == 0 //nolint:errorlint // never wrapped, by contract
	}
	mark := c.beginHead()
	c.out = c.enc.Status(c.enc.Begin(c.out), status)
	x.appendFields(head)
	if x.forHTTP1 {
		x.appendHTTP1Fields(head, status)
	}
	// Omit the length from a trailers-only gRPC response, because clients may then expect a body. Go's client does the same for a 304.
	tellsLength := !head.NoBody || !http1.NoBodyStatus(head.Status) || head.Status == 304 && x.forHTTP1
	if !x.tunnel && head.Length >= 0 && (head.Length > 0 || !x.ex.IsGRPC()) && tellsLength {
		c.out = c.enc.Length(c.out, head.Length)
	}
	c.endHead(mark, x.id, end)
	x.status = head.Status
	x.ex.MarkResponded()
	return end
}

func (x *serverStream) appendFields(head *l7.ResponseHead) {
	c := &x.client.conn
	for i := range head.Fields {
		if f := &head.Fields[i]; !x.drops(f) {
			c.out = c.enc.Field(c.out, f)
		}
	}
}

// drops reports whether a response field must be omitted in HTTP/2.
func (x *serverStream) drops(f *http1.Field) bool {
	return http1.HopByHop(f.ID) || x.tunnel && http1.EqualFold(f.Name, "sec-websocket-accept")
}

// pull implements streamOwner.
func (x *serverStream) pull(limit int) ([]byte, error) {
	view, err := x.firstData, x.firstErr
	if !x.hasFirstData {
		view, err = x.response.Next(limit, &x.stream)
	}
	x.firstData, x.firstErr, x.hasFirstData = nil, nil, false
	switch {
	case err == io.EOF: //nolint:errorlint // io.EOF is never wrapped, by contract
		if x.declared >= 0 && x.sent+int64(len(view)) != x.declared {
			return nil, &l7.Error{Reason: l7.Internal, Detail: "body does not match the declared length"}
		}
	case len(view) > 0:
		x.ex.MarkProgress()
	case err != nil && err != l7.ErrPending: //nolint:errorlint // never wrapped, by contract
		return nil, x.abortResponse(l7.AsError(err))
	}
	return view, err
}

// abortResponse ends a response that failed after it started. A gRPC client gets the reason in trailers, because it would
// mistake a reset for its own cancellation. Only a reset from the application itself is passed through.
func (x *serverStream) abortResponse(err *l7.Error) error {
	if _, reset := errors.AsType[*ResetError](err.Err); reset || x.tunnel || x.declared >= 0 {
		return err
	}
	trailers, ok := x.ex.ErrorTrailers(err)
	if !ok {
		return err
	}
	x.failed, x.errorTrailers = err, trailers
	return io.EOF
}

// trailers implements streamOwner.
func (x *serverStream) trailers() http1.Fields {
	if x.errorTrailers != nil {
		return x.errorTrailers
	}
	return x.response.Trailers()
}

// pullFailed implements streamOwner.
func (x *serverStream) pullFailed(err error) ErrCode {
	x.failed = l7.AsError(err)
	switch reset, ok := errors.AsType[*ResetError](x.failed.Err); {
	case x.status == 0 && unprocessed(x.failed):
		return RefusedStream
	case ok && reset.Code != RefusedStream && reset.Code != ProtocolError:
		return reset.Code
	case x.failed.Reason == l7.Internal:
		return InternalError
	}
	return Cancelled
}

// onReset implements streamOwner.
func (x *serverStream) onReset(err *l7.Error) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.response != nil {
		x.response.Cancel(err.Reason)
	}
}

// review calls f to decide whether to cancel the exchange, provided that x still serves stream id on c.
func (x *serverStream) review(c *ServerConn, id uint32, f func(*l7.Exchange) l7.Reason) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.response == nil || x.servedBy != c || x.servedID != id {
		return
	}
	if r := f(&x.ex); r != l7.None {
		x.response.Cancel(r)
	}
}

// written implements streamOwner.
func (x *serverStream) written() {
	x.client.mu.Lock()
	if !x.puller.running {
		x.finish()
		return
	}
	x.puller.closing = true
	x.client.mu.Unlock()
	x.puller.signal()
}

// finish closes the response, completes the exchange's record, and detaches the
// stream. The connection's lock must be held, and finish releases it.
func (x *serverStream) finish() {
	resetErr, received := x.resetErr, x.received
	x.client.mu.Unlock()
	x.mu.Lock()
	resp := x.response
	x.response, x.servedBy = nil, nil
	x.mu.Unlock()
	if x.failed == nil {
		x.failed = resetErr
	}
	if x.failed != nil {
		resp.Cancel(x.failed.Reason)
	}
	resp.Close()
	x.ex.Finish(&x.srv.cfg.ServerConfig, &l7.Outcome{Status: x.status, RequestBytes: received, ResponseBytes: x.sent, Failed: x.failed})
	x.client.detach(&x.stream)
}

// recycle implements streamOwner.
func (x *serverStream) recycle() {
	if grown := x.ex.Request.Fields; cap(grown) > cap(x.head.fields) {
		x.head.fields = grown // the handler appended to it
	}
	x.ex.Reset()
	x.head.clear()
	x.puller.reset()
	x.client, x.firstHead, x.firstHeadErr, x.hasFirstHead, x.firstData, x.firstErr, x.hasFirstData = nil, nil, nil, false, nil, nil, false
	x.status, x.tunnel, x.replaced, x.failed, x.errorTrailers, x.forHTTP1 = 0, false, false, nil, nil, false
	x.srv.streams.Put(x)
}

// BodyConsumed implements [l7.Exchange.BodyConsumed].
func (x *serverStream) BodyConsumed() bool {
	c := x.stream.conn.Load()
	c.mu.Lock()
	defer c.mu.Unlock()

	return x.ended && x.queued == 0
}

// Gone reports whether the client has reset the stream or disconnected.
func (x *serverStream) Gone() bool {
	c := x.stream.conn.Load()
	c.mu.Lock()
	defer c.mu.Unlock()
	return x.reset || c.closing
}

package l7

import (
	"cmp"
	"io"
	"math/rand/v2"
	"strconv"
	"time"

	"github.com/meshd/meshd/proxy/http1"
)

// errorFields is how many fields an errorResponse has room for.
const errorFields = 8

// errorResponse is a response that the proxy generates itself, in a format that the client understands. An exchange keeps it
// for reuse, but separately, because it is large and most requests never need it.
type errorResponse struct {
	used   bool // set was called since the last reset
	head   ResponseHead
	fields [errorFields]http1.Field
	id     [6]byte
	code   [2]byte
	wait   [8]byte
	text   []byte
	body   []byte // what Next returns next; a slice of text
}

var (
	nameContentType = []byte("Content-Type")
	nameChallenge   = []byte("WWW-Authenticate")
	nameError       = []byte(FieldError)
	nameErrorID     = []byte(FieldErrorID)
	nameDelivered   = []byte(FieldDelivered)
	zero            = []byte("0")
	nameStatus      = []byte("grpc-status")
	nameMessage     = []byte("grpc-message")
	nameRetryAfter  = []byte("Retry-After")
	namePushback    = []byte("grpc-retry-pushback-ms")
	contentGRPC     = []byte("application/grpc")
	contentWeb      = []byte("application/grpc-web")
	contentWebText  = []byte("application/grpc-web-text")
	plainText       = []byte("text/plain; charset=utf-8")
)

// buildError returns the exchange's error response, set to err.
func (ex *Exchange) buildError(err *Error) *errorResponse {
	if ex.errorResponse == nil {
		ex.errorResponse = &errorResponse{}
	}
	ex.errorResponse.set(ex, err)
	return ex.errorResponse
}

// owns reports whether head is the head of r, which may be nil.
func (r *errorResponse) owns(head *ResponseHead) bool { return r != nil && head == &r.head }

// reset drops every reference, but keeps the memory. r may be nil.
func (r *errorResponse) reset() {
	if r != nil && r.used {
		*r = errorResponse{text: r.text[:0]}
	}
}

// set builds the response for err, and stores err in the exchange's record.
func (r *errorResponse) set(ex *Exchange, err *Error) {
	const hex = "0123456789abcdef"
	r.used = true
	n := rand.Uint32() //nolint:gosec // an ID for finding a record, not a secret
	for i := range r.id {
		r.id[i] = hex[n&15]
		n >>= 4
	}
	ex.Record.Reason = err.Reason
	ex.Record.ErrorID = string(r.id[:])
	ex.Record.Err = err

	text := append(r.text[:0], err.Reason.String()...)
	text = append(text, ": "...)
	text = append(text, cmp.Or(err.Advice, err.Reason.Advice())...)
	if err.Reason == Denied { // the advice is a command
		text = append(append(text, " id:"...), r.id[:]...)
	}
	if err.Detail != "" {
		text = append(text, " ("...)
		text = append(text, err.Detail...)
		text = append(text, ')')
	}
	verbatim := err.Reason.Verbatim()
	if verbatim {
		text = append(text[:0], err.Body...)
	}
	if ex.isPublic() {
		text = AppendPublicError(text[:0], err.StatusCode(), r.id[:])
		defer r.hideMeshDetails()
	}
	if ex.grpc {
		r.setGRPC(cmp.Or(err.GRPC, err.Reason.GRPC()), err.Reason, text)
		if ex.webType != nil { // gRPC-Web clients may reject any other content type
			r.fields[0].Value = ex.webType
		}
		r.addWait(ex, err.RetryAfter)
		r.addForeign(ex, err)
		r.markUndelivered(ex)
		return
	}
	if r.text = text; !verbatim {
		r.text = append(text, '\n')
	}
	r.fields = [errorFields]http1.Field{
		{Name: nameContentType, Value: plainText, ID: http1.ContentType},
		{Name: nameError, Value: []byte(err.Reason.String()), ID: http1.MeshHeader},
		{Name: nameErrorID, Value: r.id[:], ID: http1.MeshHeader},
	}
	r.head = ResponseHead{
		Status: err.StatusCode(),
		Fields: r.fields[:3],
		Length: int64(len(r.text)),
		NoBody: string(ex.Request.Method) == "HEAD" || verbatim && http1.NoBodyStatus(err.Status),
	}
	if err.Challenge != "" {
		r.head.Fields.Add(nameChallenge, []byte(err.Challenge))
	}
	if r.head.Status == 0 {
		r.head.Status = Internal.Status()
	}
	if r.body = r.text; r.head.NoBody {
		r.body = nil
	}
	r.addWait(ex, err.RetryAfter)
	r.addForeign(ex, err)
	r.markUndelivered(ex)
}

// addWait adds the retry delay header. It rounds up, because a client that retries too early is rejected again.
func (r *errorResponse) addWait(ex *Exchange, wait time.Duration) {
	name, unit := nameRetryAfter, time.Second
	if ex.grpc {
		name, unit = namePushback, time.Millisecond
	}
	if wait > 0 {
		r.head.Fields.Add(name, strconv.AppendInt(r.wait[:0], int64((wait+unit-1)/unit), 10))
	}
}

func (r *errorResponse) markUndelivered(ex *Exchange) {
	if ex.Undelivered {
		r.head.Fields.Add(nameDelivered, zero)
	}
}

// setGRPC builds a gRPC trailers-only response: a head with the status, and no body.
func (r *errorResponse) setGRPC(code int, reason Reason, text []byte) {
	from := len(text)
	for _, c := range text[:from] {
		if c < ' ' || c > '~' || c == '%' {
			const hex = "0123456789ABCDEF"
			text = append(text, '%', hex[c>>4], hex[c&15])
		} else {
			text = append(text, c)
		}
	}
	r.text = text
	r.code = [2]byte{'0' + byte(code/10), '0' + byte(code%10)} //nolint:gosec // two digits
	value := r.code[:]
	if code < 10 {
		value = r.code[1:]
	}
	r.fields = [errorFields]http1.Field{
		{Name: nameContentType, Value: contentGRPC, ID: http1.ContentType},
		{Name: nameStatus, Value: value},
		{Name: nameMessage, Value: text[from:]},
		{Name: nameError, Value: []byte(reason.String()), ID: http1.MeshHeader},
		{Name: nameErrorID, Value: r.id[:], ID: http1.MeshHeader},
	}
	r.head = ResponseHead{Status: 200, Fields: r.fields[:5], NoBody: true}
	r.body = nil
}

// TrailerMark ends a grpc-message trailer that a proxy wrote. Unlike the mesh's own trailers, it is not stripped in transit.
const TrailerMark = " [mesh-error]"

// ErrorTrailers returns the trailers that tell a gRPC client why a response was cut short.
// They are valid as long as ex is. For other clients, ok is false.
func (ex *Exchange) ErrorTrailers(err *Error) (trailers http1.Fields, ok bool) {
	if !ex.grpc {
		return nil, false
	}
	r := ex.buildError(err)
	if ex.isPublic() {
		return r.head.Fields[1:], true
	}

	if !err.Reason.Verbatim() {
		message := &r.fields[2]
		message.Value = append(message.Value, TrailerMark...)
	}

	return r.fields[1:5], true // all but the content type
}

// Head returns the only head.
func (r *errorResponse) Head(Waker) (*ResponseHead, error) { return &r.head, nil }

// Next returns the text.
func (r *errorResponse) Next(limit int, _ Waker) ([]byte, error) {
	view := r.body[:min(len(r.body), limit)]
	if r.body = r.body[len(view):]; len(r.body) > 0 {
		return view, nil
	}
	return view, io.EOF
}

// Trailers returns nil.
func (*errorResponse) Trailers() http1.Fields { return nil }

// Cancel does nothing: there is nothing to stop.
func (*errorResponse) Cancel(Reason) {}

// Blocking returns false, because Next never waits.
func (*errorResponse) Blocking() bool { return false }

// Close does nothing.
func (*errorResponse) Close() {}

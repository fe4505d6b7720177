package l7

import (
	"errors"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/internal/waitq"
)

// Head is a request's method, target and headers, independent of the HTTP version. Its slices are valid only until the exchange ends;
// copy them to keep them longer. Only the handler may modify a head, and not while an upstream is using the exchange.
type Head struct {
	Method    []byte
	Scheme    []byte // http or https, as the client sees it; never from an untrusted source
	Authority []byte // normalized: lower case, no trailing dot; with the port, if any
	Path      []byte // exactly as received and forwarded
	RawQuery  []byte // without the question mark; HasQuery distinguishes "/a?" from "/a"
	HasQuery  bool
	// Fields excludes hop-by-hop fields, framing and Host. Those are specific to a connection, so each side writes its own.
	Fields http1.Fields
	// Length is the declared length of the body, -1 if unknown.
	Length int64
	// HasLength is set if the client sent Content-Length. Even a 0 is forwarded, because it may be signed.
	HasLength bool
	// PolicyPath and Readings are the forms of the path that rules match against; see [intentions.ReadPath].
	PolicyPath string
	Readings   *intentions.Readings
}

// ResponseHead is a final or interim (1xx) response head. Its slices are valid until the
// next call to Head or, for the final head, until [Response.Close].
type ResponseHead struct {
	Status int
	// Reason is the reason phrase of HTTP/1, which other versions drop.
	Reason []byte
	// Fields excludes hop-by-hop fields and framing.
	Fields http1.Fields
	// Length is the declared length of the body, -1 if unknown. In a response to HEAD,
	// and in a 304, it is the length that a body would have had: 0 bytes follow.
	Length int64
	// NoBody is set if no body or trailers follow, regardless of Length.
	NoBody bool
	// KeepAlive is an HTTP/1 server's Keep-Alive header, or "close". A [Pool] sets it only if the request had a [FieldTicket], and
	// a [ServerConn] passes it on to its client.
	KeepAlive []byte
}

// ErrPending means that no data is available yet. The Waker passed to that call will be woken once, unless the source is Blocking.
var ErrPending = errors.New("http exchange: nothing to read yet")

// Waker is notified when a source that returned [ErrPending] should be called again. The producer's goroutine calls Wake at most once per
// pending call. It may do so before that call has returned, or spuriously. Wake must not block or call the source.
type Waker interface{ Wake() }

// Body is a request or response body followed by its trailers. Only one goroutine may read it at a time.
type Body interface {
	// Next returns between one and limit bytes, in a slice that is valid until the next call to Next or Close. That next call
	// also allows the sender to send that many more bytes. io.EOF means that the body is complete; it is never wrapped, and may
	// accompany the last bytes. Any other error except ErrPending is an *Error, and is final.
	//
	// With a nil Waker, Next blocks until data is available. Otherwise, it never blocks: it
	// returns ErrPending, and wakes w later unless the source is Blocking.
	Next(limit int, w Waker) ([]byte, error)
	// Trailers returns the trailer fields; valid after io.EOF.
	Trailers() http1.Fields
	// Cancel tells the producer that no more data is wanted, and why. A blocked call to Next returns immediately. Cancel
	// does not block, and may be called any number of times from any goroutine. It does nothing after io.EOF. Don't cancel a
	// response after closing it: if different goroutines cancel and close, they need a lock.
	Cancel(Reason)
	// Blocking reports whether the source has no goroutine of its own (HTTP/1), so that data arrives only while a caller is blocked in
	// Next. A consumer that must not block has to start a goroutine for it. The result never changes for a source.
	Blocking() bool
}

// Response is a pending response, returned by a [Handler]. The consumer calls Head until it gets the final head, then Next until
// io.EOF, and finally Close.
type Response interface {
	Body
	// Head returns the next head: any number of interim ones (1xx except 101), and then the final one. The Waker and errors work
	// as in Next. Anything that can block, such as connecting and sending the request, happens in Head.
	Head(w Waker) (*ResponseHead, error)
	// Close ends the exchange on the upstream side. The consumer must call it exactly once, last. Before io.EOF, it aborts the exchange.
	// Afterward, the upstream side no longer uses the exchange, its head or its body. It never waits for the network.
	Close()
}

// Handler decides what to do with a request. Handle must not block: it inspects the head and returns a pending response from
// [Upstream.Forward] or [Exchange.Fail]. It runs on the goroutine that reads the client's connection, and must not retain ex.
type Handler interface {
	Handle(ex *Exchange) Response
}

// Upstream forwards exchanges to one endpoint. Forward does not block; see [Response.Head].
type Upstream interface {
	Forward(ex *Exchange) Call
}

// Call is the response from an [Upstream]. Only its consumer may call the additional methods.
type Call interface {
	Response
	// Sent reports, after Head has failed, whether the upstream may have received any part of the request.
	Sent() bool
	// SetDeadline replaces [Exchange.Deadline] after the final head. The zero time means no deadline.
	SetDeadline(t time.Time)
	// Dialed returns how long the exchange waited for a new connection.
	Dialed() Dialing
}

// Exchange is one request and its response. The server side creates and owns it. It is valid until the response's Close method
// returns.
type Exchange struct {
	Request Head
	// Body is the request body, or nil if there is none. With Upgrade, it is the client's data after
	// the switch, and must not be read before the 101 response (200 in HTTP/2).
	Body Body
	// Upgrade is the protocol that the client asks to switch to, "websocket" or another
	// in the client's spelling; empty for none.
	Upgrade string
	// UpgradeBody is the body of the request, if Upgrade is not empty; nil for none.
	UpgradeBody []byte
	// ExpectContinue is set if the client waits for a 100 response before sending its body.
	ExpectContinue bool
	// AwaitReady makes a [Pool] keep the body replayable until the upstream has sent [StatusReady]. ReportReady makes a Pool
	// return that response once it has a connection. The handler may set them.
	AwaitReady, ReportReady bool
	// Replay is the source of Body if the handler can replay it, and otherwise nil.
	Replay *Replay
	// HTTPS is set if the target of an HTTP/1 request was an absolute https URL.
	HTTPS bool
	// Deadline, if not zero, ends the exchange with [Timeout]. The handler may set it.
	Deadline time.Time
	// ConnectBy, if not zero, is an earlier deadline that applies only to acquiring a connection.
	ConnectBy time.Time
	// Idle, if not 0, overrides the pool's idle timeouts. A negative value means no limit. The handler may set it.
	Idle time.Duration
	// Mesh holds the mesh headers that arrived with the request.
	Mesh MeshFields
	// Undelivered makes a response from Fail report that the application did not receive the request. The handler may set it.
	Undelivered bool
	// Public is ConnInfo.Public for this request alone. The handler may set it.
	Public bool
	// Conn describes the client's connection.
	Conn *ConnInfo
	// Client, if not nil, reports without blocking whether the client has disconnected.
	// Call it about once a second while waiting for a slow upstream.
	Client interface{ Gone() bool }
	// Sender, if not nil, is notified before the head is sent on a connection that the exchange had to wait for.
	// It may modify the fields at that point, and must not block. The handler may set it.
	Sender interface{ Connected() }
	// ErrorEditor, if not nil, returns an edited copy of the fields of a response from Fail. The handler may set it.
	ErrorEditor interface {
		Edit(fields http1.Fields) http1.Fields
	}
	// Record is passed to the sink. The handler fills in part of it.
	Record Record

	errorResponse *errorResponse // nil until the first error
	progress      atomic.Int64   // when bytes last moved in either direction
	responded     atomic.Bool    // the final head was sent
	bodyEOF       *atomic.Bool   // HTTP/1: the request body has been read
	grpc          bool
	webType       []byte        // the content type, for gRPC-Web requests
	waiter        *waitq.Waiter // nil until its first dial
}

// Fail returns a locally generated response for err, with a status, the mesh-error and
// mesh-error-id fields, and one line of text. It records err, which must not be nil.
func (ex *Exchange) Fail(err *Error) Response {
	r := ex.buildError(err)
	if ex.ErrorEditor != nil {
		r.head.Fields = ex.ErrorEditor.Edit(r.head.Fields)
	}
	return r
}

// ConnInfo describes the client connection that an exchange arrived on.
type ConnInfo struct {
	// Source is the client's identity: the remote proxy's on the mesh port, the local service's on an upstream listener, or zero.
	Source spiffe.ID
	// ForwardedClientCert, if not empty, is sent to the upstream as
	// x-forwarded-client-cert; see [ForwardedClientCert]. What clients send under that
	// name is dropped.
	ForwardedClientCert string
	// Scheme is http or https; empty is http.
	Scheme string
	// Authority is the default host for HTTP/1.0 requests that lack one. If it is empty, such requests are rejected.
	Authority string
	// Public is set if the client is outside the mesh. Errors then reveal only a status and an ID.
	Public bool
	// OpaquePaths is set if the handler supports [intentions.OpaquePath]. Otherwise, such paths are rejected.
	OpaquePaths bool
	// Backlog, if not nil, counts the connection in Lane while its first dial is queued.
	Backlog *waitq.Backlog
	Lane    waitq.Lane
	// User is for the owner of the listener.
	User any
}

// Record describes one finished exchange. Its slices are valid only during the call to the sink.
type Record struct {
	Source      spiffe.ID
	Destination catalog.Name // set by the handler
	Endpoint    string       // set by the handler: the instance that was picked
	Rule        int          // set by the handler: index of the deciding rule, -1 if none

	Method    []byte
	Authority []byte
	Path      []byte
	RawQuery  []byte // may hold secrets, so it must not be logged or stored

	Status        int    // sent to the client; 0 if none was
	Reason        Reason // None on success
	ErrorID       string // mesh-error-id, if the proxy generated the response
	Err           error  // the cause, for logs
	RequestBytes  int64  // body only
	ResponseBytes int64  // body only
	Start         time.Time
	Duration      time.Duration // first byte of the request's head to last byte of the response
	Upgrade       string        // the protocol that the request asked for
	Retried       bool          // resent on a new connection because a pooled one was dead

	// User is for the handler, for example the state of the endpoint.
	User any
	// ConnUser is ConnInfo.User. Unlike User, it is also set if the request never reached the handler.
	ConnUser any
}

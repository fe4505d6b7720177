package l7

import (
	"cmp"
	"errors"
	"time"

	"github.com/meshd/meshd/proxy/http1"
)

// Reason explains why an exchange, or one direction of it, ended early. Its text appears in the mesh-error header, metrics and
// records, so the meaning of a reason must never change. The zero value means that the exchange completed normally.
type Reason uint8

// The reasons. Each comment shows the status that the client gets if no response head has
// been sent yet. After the head, every reason aborts the response.
const (
	None              Reason = iota
	BadRequest               // 400 (or 405, 414, 431, 501, 505): the head or the body's framing was rejected
	Denied                   // 403: policy
	NoRoute                  // 404: no service has this host
	RequestTimeout           // 408: the client was too slow with its head or body
	UpgradeRefused           // 501: an upgrade that the port does not accept
	UpstreamReset            // 502: the upstream closed or reset before its response was complete
	UpstreamProtocol         // 502: the upstream's response is not valid HTTP
	NoHealthyInstance        // 503: nothing to forward to
	ConnectFailed            // 503: no connection to the chosen instance
	Overload                 // 503: a limit on connections or requests
	Draining                 // 503: this proxy is shutting down
	Timeout                  // 504: the deadline passed, or the upstream was silent for too long
	Internal                 // 500: a bug in the proxy
	ClientGone               // no response possible: the client closed, reset or stalled
	EarlyResponse            // the response was complete before the request's body was
	Superseded               // another attempt replaced this one
	PolicyChanged            // the connection was closed because policy now denies it
	NoLeaf                   // 503: this proxy has no valid certificate for the calling service
	Injected                 // a fault injected by a route, which also sets the status
	RateLimited              // 429: a rate limit of the service
	AuthzDenied              // 403, or the authorizer's status
	AuthzUnavailable         // 503: the authorizer returned no decision
	FilterRefused            // 403, or the filter's status
	FilterFailed             // 500: a filter returned an error or panicked
	FilterMissing            // 503: this proxy can't run a filter that the service names
	numReasons
)

type reasonInfo struct {
	text   string
	status int
	grpc   int
	advice string
}

var reasons = [numReasons + 1]reasonInfo{
	None:              {"", 0, 0, ""},
	BadRequest:        {"bad-request", 400, 13, "the request is malformed or uses HTTP features that the mesh does not accept; fix the client"},
	Denied:            {"denied", 403, 7, "this request is not allowed; run: meshctl explain"},
	NoRoute:           {"no-route", 404, 12, "no service matches this hostname; check the URL and the declared upstreams"},
	RequestTimeout:    {"request-timeout", 408, 4, "the client did not send the request in time; check the client or raise the timeout"},
	UpgradeRefused:    {"upgrade-refused", 501, 12, "the port does not accept the requested upgrade; add it to accept_upgrades on the service's port, or send the request without an Upgrade header"},
	UpstreamReset:     {"upstream-reset", 502, 14, "the service or its proxy closed the connection before the response was complete; check their logs"},
	UpstreamProtocol:  {"upstream-protocol", 502, 13, "the service's response is not valid HTTP; check its logs"},
	NoHealthyInstance: {"no-healthy-instance", 503, 14, "no instance of the service is available to handle the request; run: meshctl instances"},
	ConnectFailed:     {"connect-failed", 503, 14, "cannot connect to the selected instance; check that it is running and that its port is correct"},
	Overload:          {"overload", 503, 14, "a connection or request limit was reached; retry later"},
	Draining:          {"draining", 503, 14, "this proxy is shutting down; retry on a new connection"},
	Timeout:           {"timeout", 504, 4, "the service did not respond in time; check its latency or raise the timeout"},
	Internal:          {"internal", 500, 13, "internal error in mesh-proxy; search its log for the error ID"},
	ClientGone:        {"client-gone", 0, 1, ""},
	EarlyResponse:     {"early-response", 0, 1, ""},
	Superseded:        {"superseded", 0, 1, ""},
	PolicyChanged:     {"policy-changed", 0, 7, ""},
	NoLeaf:            {"no-leaf", 503, 14, "the caller's own host has no valid certificate for the calling service; on that host, run: meshctl check --local"},
	Injected:          {"injected", 503, 14, "a route or fault drill failed this request on purpose; run: meshctl explain SOURCE DESTINATION"},
	RateLimited:       {"rate-limited", 429, 8, "the service's rate limit was exceeded; wait, then try again"},
	AuthzDenied:       {"authz-denied", 403, 7, "the service's authorizer denied this request; check its logs"},
	AuthzUnavailable:  {"authz-unavailable", 503, 14, "the request was rejected because the service's authorizer returned no decision; check that it is running and that intentions allow calls to it"},
	FilterRefused:     {"filter-refused", 403, 7, "one of the service's filters rejected this request"},
	FilterFailed:      {"filter-failed", 500, 13, "one of the service's filters failed; check the log of the service's mesh-proxy"},
	FilterMissing:     {"filter-missing", 503, 14, "the service's mesh-proxy cannot run a filter listed in the service_policy; install a build that includes the filter, or remove it from the service_policy"},
	numReasons:        {"unknown", 0, 2, ""},
}

func (r Reason) info() *reasonInfo { return &reasons[min(r, numReasons)] }

// String returns the reason's text, for example no-healthy-instance; empty for
// [None].
func (r Reason) String() string { return r.info().text }

// ParseReason returns the reason with the given text. Unknown reasons, such as those from a newer version, map to [Internal].
func ParseReason(text string) Reason {
	for r := BadRequest; r < numReasons; r++ {
		if reasons[r].text == text {
			return r
		}
	}
	return Internal
}

// Status returns the response status for the reason, which applies if no head has been sent. It is 0 if no response is possible.
func (r Reason) Status() int { return r.info().status }

// GRPC returns the gRPC status for the reason, 0 (OK) for [None]. It is UNAVAILABLE where a
// retry may help, as clients of gRPC expect.
func (r Reason) GRPC() int { return r.info().grpc }

// Advice returns one line for the person who reads the response: what is wrong and what to
// do about it.
func (r Reason) Advice() string { return r.info().advice }

// Error describes a failed exchange. The only other errors that this package's bodies and responses return are io.EOF and
// [ErrPending].
type Error struct {
	// Reason decides what the other side sees.
	Reason Reason
	// Status, if not 0, overrides the reason's status.
	Status int
	// GRPC, if not 0, overrides the reason's gRPC status.
	GRPC int
	// Challenge, if not empty, is the response's WWW-Authenticate value.
	Challenge string
	// Advice, if not empty, overrides the reason's advice in the response body.
	Advice string
	// Detail, if not empty, follows the advice in the response body. It must not contain secrets or other clients' data.
	Detail string
	// RetryAfter, if not 0, tells the client how long to wait.
	RetryAfter time.Duration
	// Fields are added to the response. They must not be [Reserved].
	Fields http1.Fields
	// Body is the response body if the reason is Verbatim. It replaces the advice and the detail.
	Body []byte
	// Reset replaces the response with a reset of the HTTP/1 connection or the HTTP/2 stream. The record still has the status.
	Reset bool
	// Err is the cause, for logs. It is never sent.
	Err error
}

// Error describes the failure with its cause.
func (e *Error) Error() string {
	text := "http exchange: " + e.Reason.String()
	if e.Detail != "" {
		text += ": " + e.Detail
	}
	if e.Err != nil {
		text += ": " + e.Err.Error()
	}
	return text
}

// Unwrap returns the cause.
func (e *Error) Unwrap() error { return e.Err }

// StatusCode returns the status of the response that reports e, or 0 if no response is
// possible.
func (e *Error) StatusCode() int { return cmp.Or(e.Status, e.Reason.Status()) }

// AsError converts err to the error type of bodies and responses. An *Error is returned as is, and anything else becomes [Internal].
func AsError(err error) *Error {
	if e, ok := errors.AsType[*Error](err); ok {
		return e
	}
	return &Error{Reason: Internal, Err: err}
}

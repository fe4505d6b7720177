package dataplane

import (
	"cmp"
	"errors"
	"slices"
	"strconv"
	"time"

	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy/balance"
	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/metrics"
)

// attempt describes the latest try of a request. The stages below retry fill it in, and the stages above read it.
type attempt struct {
	endpoint *endpoint // nil if none was picked
	zone     *metrics.ZoneBytes
	call     l7.Call   // while there is one
	began    time.Time // the call
	answered time.Time // when the final head came, or the failure
	dialed   l7.Dialing
	timeout  error // set if connecting has timed out

	status, code         int       // of HTTP and of gRPC, as the client would get them; 0 if there is none
	reason               l7.Reason // if a proxy has ended it
	far                  bool      // it was ended by the destination's proxy
	undelivered          bool      // no bytes reached the application
	confirmedUndelivered bool      // the destination's proxy confirmed undelivered
	local                bool      // it failed because of this host
	headed               bool      // a final head came
	hung                 bool      // the client gave up on an instance that is hung
	injected             bool
	retried              bool // the failure was already retried further down the call chain
	pushedBack           bool
	pushback             time.Duration // less than 0: never
}

func (a *attempt) failed() bool { return a.reason != l7.None || a.status >= 400 || a.code > 0 }

func (a *attempt) noteError(e *l7.Error, grpc bool) {
	a.reason, a.status = e.Reason, e.StatusCode()
	if grpc {
		a.code = cmp.Or(e.GRPC, e.Reason.GRPC())
	}
}

// noteHead reads the final head from the destination's proxy, and removes the proxy-to-proxy headers.
func (a *attempt) noteHead(head *l7.ResponseHead, grpc bool) {
	a.status, a.headed = head.Status, true
	if _, marked := head.Fields.Known(http1.MeshHeader); marked {
		head.KeepAlive, _ = head.Fields.Value(l7.FieldKeepAlive, 0)
		head.Fields = slices.DeleteFunc(head.Fields, a.noteMark)
	}
	if grpc {
		a.noteStatus(head.Fields)
	}
	if head.Status >= 400 {
		if value, ok := head.Fields.Value("retry-after", 0); ok {
			a.pushback, a.pushedBack = parseRetryAfter(view(value), a.answered)
		}
	}
}

func (a *attempt) noteMark(f http1.Field) (remove bool) {
	switch {
	case http1.EqualFold(f.Name, l7.FieldError):
		a.far, a.reason = true, l7.ParseReason(view(f.Value))
		a.status = max(a.status, a.reason.Status())
		// These are safe to retry even without the header, as when a repeatable request hit a closing keep-alive connection.
		a.undelivered = a.undelivered || a.reason == l7.ConnectFailed || a.reason == l7.NoRoute
	case http1.EqualFold(f.Name, l7.FieldDelivered):
		a.confirmedUndelivered = string(f.Value) == "0"
		a.undelivered = a.undelivered || a.confirmedUndelivered
		return true
	case http1.EqualFold(f.Name, l7.FieldRetried):
		a.retried = true
		return true
	case http1.EqualFold(f.Name, l7.FieldKeepAlive):
		return true
	}
	return false
}

// noteStatus reads gRPC headers or trailers. A negative or non-numeric pushback means "don't retry" (gRPC proposal A6).
func (a *attempt) noteStatus(fields http1.Fields) {
	if a.code = max(a.code, statusOf(fields)); a.code == 0 {
		return
	}
	if value, ok := fields.Value(fieldPushback, 0); ok {
		a.pushback, a.pushedBack = -1, true
		if ms, err := strconv.ParseUint(string(value), 10, 32); err == nil {
			a.pushback = time.Duration(ms) * time.Millisecond
		}
	}
}

// parseRetryAfter reads seconds or a date (RFC 9110, section 10.2.3).
func parseRetryAfter(value string, now time.Time) (time.Duration, bool) {
	if seconds, err := strconv.ParseUint(value, 10, 32); err == nil || errors.Is(err, strconv.ErrRange) {
		return time.Duration(seconds) * time.Second, true
	}
	date, err := time.Parse(time.RFC1123, value)
	return max(date.Sub(now), 0), err == nil
}

// retryableElsewhere reports whether the request reached no application, for a reason that may not apply to another instance.
func (a *attempt) retryableElsewhere() bool {
	switch a.reason {
	case l7.ConnectFailed, l7.NoRoute, l7.UpstreamReset, l7.Timeout, l7.Overload, l7.Draining, l7.FilterMissing:
		return a.undelivered && !a.local
	default:
		return false
	}
}

// miss classifies an attempt that is retryableElsewhere.
func (a *attempt) miss() miss {
	switch {
	case a.confirmedUndelivered:
		return missRefused
	case a.reason == l7.ConnectFailed && !a.far:
		return missUnreachable
	default:
		return missOther
	}
}

// matches reports whether the retry rule covers the failure. A proxy's deliberate rejection never matches, because it would recur.
func (a *attempt) matches(rule *traffic.Retries) bool {
	byStatus := rule.OnStatus(a.status) || rule.OnGRPC(a.code)
	switch a.reason {
	case l7.None, l7.Injected, l7.UpstreamProtocol:
		return byStatus
	case l7.UpstreamReset:
		return byStatus || rule.Reset
	case l7.Timeout:
		return byStatus || rule.Timeout
	default:
		return false
	}
}

// result returns the attempt's result for load balancing, and false if it says nothing about the instance.
func (a *attempt) result() (balance.Result, bool) {
	switch {
	case a.injected && !a.undelivered || a.local:
		return 0, false
	case a.undelivered && (!a.far || a.reason != l7.Timeout): // dialEndpoint knows about connections to the proxy
		return balance.Refused, a.far && a.retryableElsewhere() && a.reason != l7.Overload
	case a.reason != l7.None:
		return balance.NoAnswer, a.reason == l7.Timeout || a.reason == l7.UpstreamReset || a.reason == l7.UpstreamProtocol
	case a.status >= 500 || serverFault(a.code):
		return balance.Failure, true
	case a.status == 429 || a.code == resourceExhausted:
		return balance.Throttled, true
	default:
		return balance.Success, true
	}
}

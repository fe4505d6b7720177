package traffic

import (
	"slices"
	"strconv"
)

// Retry specifies which failed requests are retried even though they reached an application. Requests that
// never reached an application are retried regardless of these settings.
type Retry struct {
	// Attempts includes the first attempt, so 1 disables retries.
	Attempts int `json:"attempts,omitzero"`
	// On lists the failures to retry: "5xx", "gateway_error" (502 to 504), a status such as "429", "reset",
	// "timeout" (of one attempt), or a gRPC status such as "unavailable".
	On []string `json:"on,omitempty" keyword:"lower"`
	// Methods are the methods that can be retried, by default the idempotent ones (RFC 9110, section 9.2.2). A
	// request with an Idempotency-Key header can be retried regardless of its method. gRPC calls use POST.
	Methods []string `json:"methods,omitempty"`
	Backoff Range    `json:"backoff,omitzero"`
}

// Retry conditions other than a single status code.
const (
	on5xx     = "5xx"
	onGateway = "gateway_error"
	onReset   = "reset"
	onTimeout = "timeout"
)

// grpcCodes are the names of gRPC's status codes, by number.
var grpcCodes = [...]string{
	"ok", "cancelled", "unknown", "invalid_argument", "deadline_exceeded", "not_found", "already_exists", "permission_denied",
	"resource_exhausted", "failed_precondition", "aborted", "out_of_range", "unimplemented", "internal", "unavailable", "data_loss",
	"unauthenticated",
}

// Retries is the compiled form of a Retry. It must not be modified.
type Retries struct {
	// Retry has its defaults filled in. Attempts is 1 if On is empty.
	Retry
	// Reset retries when the connection or stream ends without a response. Timeout retries when an attempt times out.
	Reset, Timeout bool

	statuses [4]uint64 // bit n is status 400+n
	codes    uint32
}

func compileRetry(r Retry) Retries {
	c := Retries{Retry: r}
	if len(r.On) == 0 {
		c.Attempts = 1
	}
	for _, on := range r.On {
		c.add(on) // conditions from a newer version are ignored
	}
	return c
}

// add adds a retry condition and reports whether it is known.
func (r *Retries) add(on string) bool {
	statuses := func(from, to int) {
		for n := from - 400; n <= to-400; n++ {
			r.statuses[n/64] |= 1 << (n % 64)
		}
	}
	status, _ := strconv.Atoi(on)
	switch code := slices.Index(grpcCodes[:], on); {
	case on == on5xx:
		statuses(500, 599)
	case on == onGateway:
		statuses(502, 504)
	case on == onReset:
		r.Reset = true
	case on == onTimeout:
		r.Timeout = true
	case code > 0:
		r.codes |= 1 << code
	case status >= 400 && status <= 599:
		statuses(status, status)
	default:
		return false
	}
	return true
}

// OnStatus reports whether an HTTP status is retryable.
func (r *Retries) OnStatus(status int) bool {
	n := status - 400
	return n >= 0 && n < 200 && r.statuses[n/64]>>(n%64)&1 == 1
}

// OnGRPC reports whether a gRPC status is retryable.
func (r *Retries) OnGRPC(code int) bool { return code > 0 && r.codes>>code&1 == 1 }

// AnyGRPC reports whether any gRPC status is retryable.
func (r *Retries) AnyGRPC() bool { return r.codes != 0 }

// Covers reports whether the request may reach an application more than once.
func (r *Retries) Covers(req *Request) bool {
	if r.Attempts < 2 {
		return false
	}
	if slices.Contains(r.Methods, req.Method) || len(r.Methods) == 0 && idempotent(req.Method) {
		return true
	}
	key, _ := req.header("idempotency-key", 0)
	return key != ""
}

func idempotent(method string) bool {
	switch method {
	case "GET", "HEAD", "OPTIONS", "TRACE", "PUT", "DELETE":
		return true
	default:
		return false
	}
}

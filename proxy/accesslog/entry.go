package accesslog

import (
	"strconv"
	"time"
	"unicode/utf8"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/terminal"
	"github.com/meshd/meshd/proxy/l7"
)

// maxPath bounds the path and the authority of a line, in bytes.
const maxPath = 4096

// Entry is one line of the access log. Empty fields are omitted.
type Entry struct {
	Kind                string // http or tcp
	Direction           string
	Source, Destination spiffe.ID
	Endpoint            string
	Peer                string     // the address of the side that opened the connection
	Request             *l7.Record // of kind http
	GRPCStatus          string
	TraceID             string
	RequestID           []byte // at an ingress gateway
	Sent, Received      int64  // bytes; Sent is from source to destination
	Duration            time.Duration
	Decision            intentions.Decision // Rule is -1 if no rule decided
	Observed            intentions.Observation
	Reason              string
	Cause               string // explains Reason
	CutReason, CutBy    string // why a proxy closed it while it was in progress, and which proxy
	Protocol            string // of a connection whose protocol was detected
	ServerName          string // that a TLS client asked for
	Authority           string // the host outside the mesh, of a TCP session

	RouteRule        int // counted from 1
	RoutedBy, Subset string
	Attempts         int
	Why              string // why a failure was not retried
	Injected, Mirror bool
	// The phases of the last attempt.
	l7.Dialing
	Wait, Body time.Duration
}

// append appends the line.
func (e *Entry) append(b []byte, now time.Time) []byte {
	b = append(b, `{"time":"`...)
	b = now.Add(-e.Duration).UTC().AppendFormat(b, "2006-01-02T15:04:05.000000Z")
	b = append(b, `","kind":"`...)
	b = append(b, e.Kind...)
	b = append(b, `","direction":"`...)
	b = append(b, e.Direction...)
	b = append(b, '"')
	b = appendID(b, "source", e.Source)
	b = appendID(b, "destination", e.Destination)
	b = appendMember(b, "endpoint", e.Endpoint)
	b = appendMember(b, "peer", e.Peer)
	b = appendMember(b, "protocol", e.Protocol)
	b = appendMember(b, "server_name", e.ServerName)
	b = appendMember(b, "authority", e.Authority)
	if r := e.Request; r != nil {
		b = appendMember(b, "method", r.Method)
		b = appendMember(b, "authority", r.Authority[:min(len(r.Authority), maxPath)])
		b = appendMember(b, "path", r.Path[:min(len(r.Path), maxPath)])
		b = append(b, `,"status":`...)
		b = strconv.AppendInt(b, int64(r.Status), 10)
		b = appendMember(b, "grpc_status", e.GRPCStatus)
	}
	b = append(b, `,"bytes_sent":`...)
	b = strconv.AppendInt(b, e.Sent, 10)
	b = append(b, `,"bytes_received":`...)
	b = strconv.AppendInt(b, e.Received, 10)
	b = append(b, `,"duration_ms":`...)
	b = strconv.AppendFloat(b, float64(e.Duration)/float64(time.Millisecond), 'f', 3, 64)
	b = appendMember(b, "reason", e.Reason)
	b = appendMember(b, "cause", e.Cause)
	b = appendMember(b, "cut_reason", e.CutReason)
	b = appendMember(b, "cut_by", e.CutBy)
	b = appendMember(b, "decision", string(e.Decision.Reason))
	if e.Decision.Key != (intentions.Key{}) {
		b = appendMember(b, "intention", e.Decision.Key.String())
	}
	if e.Decision.Rule >= 0 && e.Decision.Reason == intentions.ReasonRule {
		b = append(b, `,"rule":`...)
		b = strconv.AppendInt(b, int64(e.Decision.Rule), 10)
	}
	b = appendMember(b, "would", string(e.Observed.Would))
	b = appendMember(b, "observed_intention", e.Observed.Intention)
	if e.Request != nil {
		b = appendMember(b, "error_id", e.Request.ErrorID)
		b = appendMember(b, "trace_id", e.TraceID)
		b = appendMember(b, "request_id", e.RequestID)
	}
	return append(e.appendRouting(b), "}\n"...)
}

func (e *Entry) appendRouting(b []byte) []byte {
	if e.RouteRule > 0 {
		b = strconv.AppendInt(append(b, `,"route_rule":`...), int64(e.RouteRule-1), 10)
	}
	b = appendMember(b, "routed_by", e.RoutedBy)
	b = appendMember(b, "subset", e.Subset)
	if e.Attempts > 1 {
		b = strconv.AppendInt(append(b, `,"attempts":`...), int64(e.Attempts), 10)
	}
	b = appendMember(b, "why", e.Why)
	if e.Injected {
		b = append(b, `,"injected":true`...)
	}
	if e.Mirror {
		b = append(b, `,"mirror":true`...)
	}
	b = appendPhase(b, `,"resolve_ms":`, e.Resolve)
	b = appendPhase(b, `,"connect_ms":`, e.Connect)
	b = appendPhase(b, `,"tls_ms":`, e.TLS)
	b = appendPhase(b, `,"wait_ms":`, e.Wait)
	return appendPhase(b, `,"body_ms":`, e.Body)
}

func appendPhase(b []byte, name string, d time.Duration) []byte {
	if d < time.Microsecond {
		return b
	}
	return strconv.AppendFloat(append(b, name...), float64(d.Microseconds())/1000, 'f', -1, 64)
}

// appendID is appendMember for an identity. It doesn't allocate for a service.
func appendID(b []byte, name string, id spiffe.ID) []byte {
	switch {
	case id.IsZero():
		return b
	case id.Kind != spiffe.KindService:
		return appendMember(b, name, id.String())
	}
	b = append(b, `,"`...)
	b = append(b, name...)
	b = append(b, `":"spiffe://`...) // a valid identity has no byte that JSON would escape
	b = append(b, id.TrustDomain...)
	b = append(b, "/ns/"...)
	b = append(b, id.Namespace...)
	b = append(b, "/svc/"...)
	b = append(b, id.Name...)
	return append(b, '"')
}

// appendMember appends a JSON string member, unless the value is empty. Values may come from clients, so invalid UTF-8 becomes
// U+FFFD, as in encoding/json (RFC 8259, sections 7 and 8.1).
func appendMember[T string | []byte](b []byte, name string, value T) []byte {
	if len(value) == 0 {
		return b
	}
	b = append(b, `,"`...)
	b = append(b, name...)
	b = append(b, `":"`...)
	for i := 0; i < len(value); {
		c := value[i]
		switch {
		case c == '"' || c == '\\':
			b = append(b, '\\', c)
		case c < 0x20 || c == 0x7f:
			const hex = "0123456789abcdef"
			b = append(b, '\\', 'u', '0', '0', hex[c>>4], hex[c&0xf])
		case c < utf8.RuneSelf:
			b = append(b, c)
		default:
			var next [utf8.UTFMax]byte
			r, n := utf8.DecodeRune(next[:copy(next[:], value[i:])])
			if terminal.Unsafe(r) { // people read the log in a terminal
				b = append(b, terminal.Line(string(r))...)
			} else {
				b = utf8.AppendRune(b, r) // RuneError is U+FFFD
			}
			i += n
			continue
		}
		i++
	}
	return append(b, '"')
}

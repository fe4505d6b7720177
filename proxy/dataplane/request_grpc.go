package dataplane

import (
	"cmp"
	"strconv"
	"time"

	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/metrics"
)

// The fields of gRPC over HTTP/2 that a proxy looks at (gRPC's PROTOCOL-HTTP2 document). A request may have a time-out of at most 8 digits
// and a unit. A response has its status in the trailers, or in the head if nothing follows.
const (
	fieldTimeout  = "grpc-timeout"
	fieldStatus   = "grpc-status"
	fieldPushback = "grpc-retry-pushback-ms"
	maxTimeout    = 9
)

const (
	noStatus          = -1
	unknown           = 2
	resourceExhausted = 8
	unavailable       = 14
)

// setDeadline takes over the caller's time-out.
func (r *request) setDeadline() {
	value, _ := r.ex.Request.Fields.Value(fieldTimeout, 0)
	if d, ok := parseTimeout(value); ok {
		r.times.own = r.ex.Record.Start.Add(d)
	}
}

// units of time-outs, from the finest.
var units = [...]struct {
	letter byte
	length time.Duration
}{{'n', 1}, {'u', time.Microsecond}, {'m', time.Millisecond}, {'S', time.Second}, {'M', time.Minute}, {'H', time.Hour}}

// parseTimeout reads a time-out. One that is longer than a time.Duration can be is as good as none.
func parseTimeout(b []byte) (time.Duration, bool) {
	if len(b) < 2 || len(b) > maxTimeout {
		return 0, false
	}
	n, err := strconv.ParseUint(string(b[:len(b)-1]), 10, 32)
	if err != nil {
		return 0, false
	}
	for _, u := range units {
		if u.letter == b[len(b)-1] {
			d := time.Duration(n) * u.length
			return d, d/u.length == time.Duration(n)
		}
	}
	return 0, false
}

// appendTimeout writes a time-out as exactly as 8 digits allow, and never longer than it is.
func appendTimeout(b []byte, d time.Duration) []byte {
	for _, u := range units {
		if n := d / u.length; n < 1e8 {
			return append(strconv.AppendInt(b, int64(n), 10), u.letter)
		}
	}
	return append(b, "99999999H"...)
}

// firstMessage finds the end of the first message of a body: a byte of flags, four of length, and so many more.
type firstMessage struct{ seen, length int64 }

// exceededBy takes the next part of the body, and reports whether a second message has begun.
func (m *firstMessage) exceededBy(part []byte) bool {
	const prefix = 5
	for ; m.seen < prefix && len(part) > 0; m.seen, part = m.seen+1, part[1:] {
		if m.seen > 0 {
			m.length = m.length<<8 | int64(part[0])
		}
	}
	m.seen += int64(len(part))
	return m.seen > prefix+m.length
}

// statusOf returns the status in a head or in trailers, or noStatus.
func statusOf(fields http1.Fields) int {
	if value, ok := fields.Value(fieldStatus, 0); ok {
		return parseStatus(value)
	}
	return noStatus
}

// serverFault reports the statuses that correspond to 5xx.
func serverFault(status int) bool {
	switch status {
	case unknown, 4, 12, 13, unavailable, 15: // DEADLINE_EXCEEDED, UNIMPLEMENTED, INTERNAL, DATA_LOSS
		return true
	default:
		return false
	}
}

// parseStatus reads a status. Anything else is UNKNOWN, as it is for gRPC's clients.
func parseStatus(b []byte) int {
	n, err := strconv.ParseUint(string(b), 10, 8)
	if err != nil || n >= metrics.GRPCStatuses {
		return unknown
	}
	return int(n)
}

// completeStatus gives a request that this proxy ended the status of the reason.
func (r *request) completeStatus(rec *l7.Record) {
	if r.grpc && rec.Reason != l7.None && r.status == noStatus {
		r.status = cmp.Or(l7.AsError(rec.Err).GRPC, rec.Reason.GRPC())
	}
}

// class returns the class of mesh_requests_total. The HTTP status of gRPC is always 200, so its class is that of the corresponding HTTP
// status.
func (r *request) class(status int) int {
	if r.grpc && r.status != noStatus {
		switch {
		case r.status == 0:
			return 2
		case serverFault(r.status):
			return 5
		default:
			return 4
		}
	}
	if class := status / 100; class >= 0 && class < flow.Classes {
		return class
	}
	return 0
}

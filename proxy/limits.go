package proxy

import (
	"time"

	"github.com/meshd/meshd/catalog"
)

// Limits caps the resources that applications and other proxies can make a proxy
// use. 0 selects the default listed in the reference. New limits apply only to
// new connections.
type Limits struct {
	// Connections is how many may be open per listener.
	Connections int `json:"connections,omitzero"`
	// HeadBytes bounds the head of a request or response, of either version of
	// HTTP, and its trailers.
	HeadBytes int `json:"head_bytes,omitzero"`
	// LineBytes bounds a line of an HTTP/1 head, and a field of HTTP/2's.
	LineBytes int `json:"line_bytes,omitzero"`
	// Fields bounds the number of fields of a head.
	Fields int `json:"fields,omitzero"`
	// AllowUnderscore has no effect: underscores in header names are always allowed.
	AllowUnderscore bool `json:"allow_underscore,omitzero"`
	// ResponseTimeout is how long a request may be idle in both directions before
	// its response starts. Only the calling host's limit applies, so that there is
	// a single place to set it.
	ResponseTimeout Timeout `json:"response_timeout,omitzero"`
	// IdleTimeout is how long TCP sessions, WebSockets, gRPC streams, and responses
	// that have begun may be silent.
	IdleTimeout Timeout `json:"idle_timeout,omitzero"`
	// UnreachableTimeout is how long another proxy or an external host may fail to acknowledge anything before its connections are
	// reset. The default is to wait as long as plain TCP would. It also applies to open connections.
	UnreachableTimeout catalog.Duration `json:"unreachable_timeout,omitzero"`
	// HTTP2 holds the limits specific to HTTP/2.
	HTTP2 HTTP2Limits `json:"http2,omitzero"`
}

// A Timeout is a time limit in a plan. The zero value selects the default; the
// text "0s" parses as [NoTimeout].
type Timeout time.Duration

// NoTimeout is no limit.
const NoTimeout Timeout = -1

// MarshalText returns what UnmarshalText reads; it never fails.
func (t Timeout) MarshalText() ([]byte, error) { return catalog.Duration(max(t, 0)).MarshalText() }

// UnmarshalText reads what [catalog.Duration] does.
func (t *Timeout) UnmarshalText(text []byte) error {
	var d catalog.Duration
	if err := d.UnmarshalText(text); err != nil {
		return err
	}
	if *t = Timeout(d); d == 0 {
		*t = NoTimeout
	}
	return nil
}

// Or returns t, or def if t is not set. The result 0 is no limit.
func (t Timeout) Or(def time.Duration) time.Duration {
	switch t {
	case 0:
		return def
	case NoTimeout:
		return 0
	default:
		return time.Duration(t)
	}
}

// HTTP2Limits restricts what the remote side may do on an HTTP/2 connection.
// Connections between proxies multiplex many clients, each of which was already
// limited. On those connections, Streams, Window and Resets apply only if they
// exceed the proxy's default for such connections.
type HTTP2Limits struct {
	// Streams is how many requests may be in progress.
	Streams int `json:"streams,omitzero"`
	// StreamWindow is how many bytes of a stream are buffered at most. Each gets
	// 64 KiB, and more on a distant path or while its reader keeps up.
	StreamWindow int `json:"stream_window,omitzero"`
	// Window is how many bytes of all streams are buffered. With less than 64 KiB
	// for each of Streams, streams that are not read can block the others.
	Window int `json:"window,omitzero"`
	// Resets is how many streams may be reset within 30 s.
	Resets int `json:"resets,omitzero"`
	// Control is the maximum number of frames without content within 30 s.
	Control int `json:"control,omitzero"`
	// Continuations is how many CONTINUATION frames a head may have.
	Continuations int `json:"continuations,omitzero"`
	// Answers is how many bytes of replies to control frames may be queued for the remote side.
	Answers int `json:"answers,omitzero"`
}

// Validate reports every problem of the limits as catalog.FieldErrors, with
// paths such as http2.streams.
func (l Limits) Validate() error {
	var p catalog.Problems
	h := l.HTTP2
	for _, one := range []struct {
		field            string
		value, low, high int
	}{
		{"connections", l.Connections, 1, 1_000_000},
		{"head_bytes", l.HeadBytes, 1 << 10, 256 << 10},
		{"line_bytes", l.LineBytes, 256, 256 << 10},
		{"fields", l.Fields, 10, 1000},
		{"http2.streams", h.Streams, 1, 10_000},
		// A peer may send 65,535 bytes before it knows of a window (RFC 9113,
		// section 6.9.2).
		{"http2.stream_window", h.StreamWindow, 64 << 10, 64 << 20},
		{"http2.window", h.Window, 64 << 10, 1 << 30},
		{"http2.resets", h.Resets, 1, 1_000_000},
		{"http2.control", h.Control, 100, 1_000_000},
		{"http2.continuations", h.Continuations, 1, 1000},
		{"http2.answers", h.Answers, 1 << 10, 1 << 20},
	} {
		if one.value != 0 && (one.value < one.low || one.value > one.high) {
			p.Add(one.field, "%d is out of range: must be between %d and %d, or omitted to use the default", one.value, one.low, one.high)
		}
	}
	for _, one := range []struct {
		field string
		value Timeout
	}{{"response_timeout", l.ResponseTimeout}, {"idle_timeout", l.IdleTimeout}} {
		if one.value != 0 && one.value != NoTimeout && one.value < Timeout(time.Second) {
			p.Add(one.field, "%s is out of range: must be at least 1s, 0s for no limit, or omitted to use the default", catalog.Duration(one.value))
		}
	}
	unreachable := l.UnreachableTimeout.Std()
	if unreachable != 0 && (unreachable < 5*time.Second || unreachable > 24*time.Hour) {
		p.Add("unreachable_timeout", "%s is out of range: must be between 5s and 24h, or omitted to use the default", l.UnreachableTimeout)
	}
	if l.HeadBytes != 0 && l.LineBytes > l.HeadBytes {
		p.Add("line_bytes", "%d must not exceed head_bytes (%d), which covers all header lines", l.LineBytes, l.HeadBytes)
	}
	if h.Window != 0 && h.StreamWindow > h.Window {
		p.Add("http2.stream_window", "%d must not exceed http2.window (%d), which all streams share", h.StreamWindow, h.Window)
	}
	return p.Err()
}

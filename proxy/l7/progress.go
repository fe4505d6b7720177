package l7

import (
	"bytes"
	"log/slog"
	"time"

	"github.com/meshd/meshd/proxy/sock"
)

// The functions in this file are shared by the server and upstream sides of every HTTP version.

// Begin initializes ex for a request whose head has been read, keeping only the previous exchange's
// memory. It sets the scheme from info. began is when the first byte arrived, in [sock.Nanotime]. head
// must not contain hop-by-hop fields. Call [Exchange.Normalize] next.
func (ex *Exchange) Begin(info *ConnInfo, client interface{ Gone() bool }, head *Head, began int64) {
	if ex.Conn != nil { // otherwise, ex is new or was just reset
		ex.Reset()
	}
	ex.Conn, ex.Client, ex.Request = info, client, *head
	ex.progress.Store(began)
	ex.Request.Scheme = httpScheme
	if info.Scheme == "https" {
		ex.Request.Scheme = httpsScheme
	}
	r := &ex.Record
	r.Source, r.Rule, r.Start, r.Method, r.Path = info.Source, -1, sock.TimeOf(began), head.Method, head.Path
}

var (
	httpScheme  = []byte("http")
	httpsScheme = []byte("https")
)

// Reset drops every reference that ex has.
func (ex *Exchange) Reset() {
	kept := ex.errorResponse
	kept.reset()
	*ex = Exchange{}
	ex.errorResponse = kept
}

// MarkProgress records that bytes moved in either direction.
func (ex *Exchange) MarkProgress() { ex.progress.Store(sock.Nanotime()) }

// MarkProgressAt is MarkProgress for a caller that has just read [sock.Nanotime].
func (ex *Exchange) MarkProgressAt(now int64) { ex.progress.Store(now) }

// SilentFor returns the time since bytes last moved.
func (ex *Exchange) SilentFor() time.Duration {
	return time.Duration(sock.Nanotime() - ex.progress.Load())
}

// MarkResponded notes that the final head was sent.
func (ex *Exchange) MarkResponded() { ex.responded.Store(true) }

// Responded reports whether MarkResponded was called. Any goroutine may call it.
func (ex *Exchange) Responded() bool { return ex.responded.Load() }

// BodyConsumed reports whether the whole request body has been read from the client, or there is none. Any goroutine may call it.
func (ex *Exchange) BodyConsumed() bool {
	if stream, ok := ex.Client.(interface{ BodyConsumed() bool }); ok {
		return stream.BodyConsumed()
	}

	return ex.bodyEOF != nil && ex.bodyEOF.Load()
}

// IsGRPC reports whether the request is gRPC or gRPC-Web, which uses the same fields for the status and message.
func (ex *Exchange) IsGRPC() bool { return ex.grpc }

// IsGRPCText reports whether the request is gRPC-Web with base64-encoded messages.
func (ex *Exchange) IsGRPCText() bool { return bytes.HasPrefix(ex.webType, contentWebText) }

// LongLived reports whether the exchange is a tunnel or gRPC. Databases, subscriptions and editors may send nothing for hours,
// and may stop reading for a long time. Connection keepalives detect whether the other side is still there.
func (ex *Exchange) LongLived() bool { return ex.grpc || ex.Upgrade != "" }

// TimedOut reports whether the exchange has been idle for too long. The response limit applies until the final head is sent,
// and the stream limit applies after that, or always if the exchange is LongLived. 0 means no limit.
func (ex *Exchange) TimedOut(response, stream time.Duration) bool {
	limit := response
	if ex.LongLived() || ex.responded.Load() {
		limit = stream
	}
	return limit > 0 && ex.SilentFor() > limit
}

// IdleLimits returns the arguments of TimedOut for the upstream side.
func (ex *Exchange) IdleLimits(cfg *PoolConfig) (response, stream time.Duration) {
	if ex.Idle == 0 {
		return cfg.AnswerTimeout, cfg.StreamIdle
	}
	return max(ex.Idle, 0), max(ex.Idle, 0)
}

// TooSlow reports whether a body of declared length is arriving too slowly: at less than 1 KiB/s once the wait has exceeded grace. waited
// is in nanoseconds, and a grace of 0 means no limit. Bodies of unknown length are exempt, because they may be streams.
func TooSlow(bytes, waited int64, grace time.Duration) bool {
	const minRate = 1 << 10
	late := time.Duration(waited) - grace
	return grace > 0 && late > 0 && bytes < int64(late.Seconds()*minRate)
}

// Outcome is how an exchange ended.
type Outcome struct {
	Status        int   // the status sent; 0 for none
	RequestBytes  int64 // body only
	ResponseBytes int64
	Failed        *Error // nil on success
}

// Finish completes the exchange's record and gives it to the sink. Call it once, after
// the response's Close.
func (ex *Exchange) Finish(cfg *ServerConfig, o *Outcome) {
	r := &ex.Record
	r.Authority, r.Path, r.RawQuery = ex.Request.Authority, ex.Request.Path, ex.Request.RawQuery
	r.Duration = time.Since(r.Start)
	if ex.Conn != nil {
		r.ConnUser = ex.Conn.User
	}
	r.Status, r.RequestBytes, r.ResponseBytes = o.Status, o.RequestBytes, o.ResponseBytes
	if o.Failed != nil {
		r.Reason, r.Err = o.Failed.Reason, o.Failed
		if o.Failed.Reset {
			r.Status = o.Failed.StatusCode()
		}
	}
	if r.Reason == Internal && cfg.Log != nil {
		cfg.Log.Error("request failed because of an internal proxy error",
			slog.String("error_id", r.ErrorID), slog.String("source", r.Source.String()), slog.Any("error", r.Err))
	}
	if cfg.Sink != nil {
		cfg.Sink(r)
	}
}

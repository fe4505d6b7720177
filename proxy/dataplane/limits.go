package dataplane

import (
	"cmp"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/http2"
	"github.com/meshd/meshd/proxy/internal/liveness"
	"github.com/meshd/meshd/proxy/l7"
)

// with returns l, changed by the limits that a plan sets.
func (l Limits) with(plan proxy.Limits) Limits {
	set := func(v *int, planned int) { *v = cmp.Or(planned, *v) }
	set(&l.Connections, plan.Connections)
	set(&l.Head.HeadBytes, plan.HeadBytes)
	set(&l.Head.LineBytes, plan.LineBytes)
	set(&l.Head.Fields, plan.Fields)
	l.ingressHead = headLimits(l.Head, ingressHeadBytes, ingressFields)
	l.Head = headLimits(l.Head, defaultHeadBytes, defaultFields)
	if l.ResponseTimeout = plan.ResponseTimeout.Or(l.ResponseTimeout); l.ResponseTimeout == 0 {
		l.ResponseTimeout = -1
	}
	l.StreamIdle = plan.IdleTimeout.Or(l.StreamIdle)
	set(&l.HTTP2.Streams, plan.HTTP2.Streams)
	set(&l.HTTP2.StreamWindow, plan.HTTP2.StreamWindow)
	set(&l.HTTP2.Window, plan.HTTP2.Window)
	set(&l.HTTP2.Resets, plan.HTTP2.Resets)
	set(&l.HTTP2.Control, plan.HTTP2.Control)
	set(&l.HTTP2.Continuations, plan.HTTP2.Continuations)
	set(&l.HTTP2.Answers, plan.HTTP2.Answers)
	return l
}

// Minimum limits for a connection that multiplexes many clients' streams. The per-client limits have already been applied, and one
// client canceling its requests must not end the other clients' streams.
const (
	sharedStreams = 1000
	sharedResets  = 10_000
)

// mesh returns the limits of HTTP/2 for connections from other proxies.
func (l Limits) mesh() http2.Limits {
	h := l.HTTP2
	h.Streams, h.Resets = max(h.Streams, sharedStreams), max(h.Resets, sharedResets)
	if least := (http2.Limits{Streams: h.Streams, Budget: h.Budget}).WithDefaults().Window; h.Window < least {
		h.Window = least
	}
	return h
}

// application returns the limits for connections to applications. The caller's proxy enforces the response timeout. gRPC servers
// close connections that are pinged more often than every 5 minutes, so only TCP keep-alive is used.
func (l Limits) application() Limits {
	l.ResponseTimeout, l.PingAfter = -1, -1
	return l
}

// upstream returns the limits of HTTP/2 for connections to endpoints and applications. They decide themselves how many streams they
// accept.
func (l Limits) upstream() http2.Limits {
	h := l.HTTP2
	h.Streams, h.Resets = 0, max(h.Resets, sharedResets)
	return h
}

// pool returns the configuration of the connection pools to endpoints and applications, without a connect timeout.
func (l Limits) pool(counters *http2.Counters) http2.PoolConfig {
	return http2.PoolConfig{
		PoolConfig: l7.PoolConfig{AnswerTimeout: l.ResponseTimeout, StreamIdle: l.StreamIdle, Limits: l.Head},
		PingAfter:  l.PingAfter, PingTimeout: liveness.MinAckTimeout, HTTP2: l.upstream(), Counters: counters,
	}
}

// http2Limits returns the rejection counter of each HTTP/2 limit, keyed by metric label.
func http2Limits(c *http2.Counters) map[string]func() uint64 {
	return map[string]func() uint64{
		"streams":       c.Refused.Load,
		"resets":        c.Resets.Load,
		"control":       c.Control.Load,
		"continuations": c.Continuations.Load,
		"answers":       c.Answers.Load,
		"head-timeout":  c.HeadTimeouts.Load,
		"stalled":       c.Stalled.Load,
		"head-size":     c.HeadTooLarge.Load,
		"malformed":     c.Malformed.Load,
		"protocol":      c.Violations.Load,
		"idle":          c.Idle.Load,
		"waiting":       c.Waiting.Load,
	}
}

// newLimitMetrics registers the metrics for rejections by HTTP/2 limits.
func newLimitMetrics(r prometheus.Registerer, c *http2.Counters) {
	f := promauto.With(r)
	for limit, read := range http2Limits(c) {
		f.NewCounterFunc(prometheus.CounterOpts{
			Name: "mesh_http2_refusals_total", ConstLabels: prometheus.Labels{"limit": limit},
			Help: "Streams and connections rejected by HTTP/2 limits.",
		}, func() float64 { return float64(read()) })
	}
}

// Default limits on HTTP clients. Inside the mesh, clients are local or authenticated, so the application's own limits should come first.
const (
	defaultHeadBytes = 128 << 10
	defaultFields    = 1000
	// An ingress gateway fits a Kerberos ticket or many cookies, and leaves room for the headers that it adds.
	ingressHeadBytes = 64 << 10
	ingressFields    = 200
	// meshHeadTimeout outlasts a network outage, or a client that is paused, in the middle of a request's headers.
	meshHeadTimeout = 15 * time.Minute
	// localStreams is high because most gRPC clients put all calls on one connection, and queue those over the limit indefinitely.
	localStreams = 10_000
	// windowBudgetShare is the fraction of the memory limit (1/n) that unread HTTP/2 data may take before windows narrow.
	windowBudgetShare = 8
	// replayBudgetShare is the same for the copies of uploads to distant instances.
	replayBudgetShare = 16
)

// headLimits fills in the limits that the operator hasn't set.
func headLimits(set http1.Limits, headBytes, fields int) http1.Limits {
	headBytes = cmp.Or(set.HeadBytes, headBytes)

	return http1.Limits{
		HeadBytes: headBytes,
		LineBytes: min(cmp.Or(set.LineBytes, headBytes), headBytes),
		Fields:    cmp.Or(set.Fields, fields),
	}
}

// local returns the HTTP/2 limits for clients on this host, which are too close to need wide windows.
func (l Limits) local() http2.Limits {
	h := l.HTTP2
	h.Streams, h.Budget = cmp.Or(h.Streams, localStreams), nil

	return h
}

// stallTimeout returns how long a client inside the mesh may pause an upload or a download. Negative means no limit.
func (l Limits) stallTimeout() time.Duration {
	if l.StreamIdle <= 0 {
		return -1
	}

	return max(l.StreamIdle, l.IdleTimeout)
}

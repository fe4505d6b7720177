package dataplane

import (
	"cmp"
	"time"

	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/http2"
)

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

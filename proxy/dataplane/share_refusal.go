package dataplane

import (
	"context"
	"errors"
	"syscall"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/dial"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/internal/share"
	"github.com/meshd/meshd/proxy/l7"
)

func overloadError(refusal *share.Refusal) *l7.Error {
	return &l7.Error{Reason: l7.Overload, Detail: refusal.Error(), Err: refusal}
}

// checkShare returns the error for a request that exceeds its user's share, or nil. ownSocket is set if the request will be forwarded over
// HTTP/1.
func (r *request) checkShare(ownSocket bool) *l7.Error {
	p := r.conn.permit

	switch {
	case p == nil:
		return nil
	case p.refusal != nil:
		r.conn.retire()
		return overloadError(p.refusal)
	case p.yielded.Load(): // the request was in transit when its link was reclaimed
		p.setYielded(false)
	}

	switch {
	// Checking the level first saves copying the user, which is rarely in the CPU's cache.
	case r.plane.pressure.level.Load() >= shedRequests && r.plane.pressure.refuses(p.user, shedRequests):
		return overloadError(p.report(share.Memory))
	case ownSocket && !p.cover(r.concurrent):
		return overloadError(p.report(share.Descriptors))
	default:
		return nil
	}
}

// usesHTTP1 reports whether requests that were received over version v leave this route over HTTP/1.
func (route *upstreamRoute) usesHTTP1(v httpVersion) bool {
	return route.auto && v == v1 || route.cluster.Protocol == catalog.ProtocolHTTP && !route.cluster.Upgrade
}

// refuseSession rejects an inbound TCP session or UDP link, and tells the caller's proxy which resource is lacking.
func (c *connection) refuseSession(ctx context.Context, alpn string, refusal *share.Refusal) {
	c.cause = refusal.Error()
	c.telemetry.refuse(ctx, c, ReasonOverload)
	link.AnnounceRefusal(c.stream, refusal.Resource)
	c.reject(alpn, ReasonOverload)
}

// dialRefusal returns the refusal behind a failed dial, or nil if neither proxy lacked a resource. It reports a shortage on this host.
func (c *connection) dialRefusal(err error) *share.Refusal {
	if refusal, ok := errors.AsType[*share.Refusal](err); ok {
		return refusal
	}

	lacking := exhaustedResource(err)
	if lacking == "" || c.permit == nil {
		return nil
	}

	return c.permit.report(lacking)
}

// exhaustedResource returns the resource that the kernel has run out of, or "" for any other error.
func exhaustedResource(err error) share.Resource {
	switch {
	case errors.Is(err, dial.ErrNoPorts):
		return share.Ports
	case errors.Is(err, syscall.EMFILE), errors.Is(err, syscall.ENFILE):
		return share.Descriptors
	case errors.Is(err, syscall.ENOMEM), errors.Is(err, syscall.ENOBUFS):
		return share.Memory
	default:
		return ""
	}
}

package dataplane

import (
	"cmp"
	"net"

	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/meter"
	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/meshlink"
)

// meshSideLocked returns the side that leads to the other proxy, or nil. c.mu must be held.
func (c *connection) meshSideLocked() net.Conn {
	if c.direction == flow.Outbound {
		return c.sides[1]
	}

	return c.sides[0]
}

// announceCutLocked announces an abort on the links that it will reset. c.mu must be held.
func (c *connection) announceCutLocked(reason Reason) {
	if c.stream != nil && c.meshSideLocked() != nil { // otherwise, the link may already carry its next session
		// These reasons are about to reset the whole link, which discards queued frames. The link's own frame comes first, because it
		// is dropped while they are being written.
		if auth := c.stream.Auth(); auth.Multiplexed && (reason == ReasonRevoked || reason == ReasonUntrusted) {
			auth.AnnounceCut(string(reason))
		}

		c.stream.AnnounceCut(string(reason))
	}
	if c.direction == flow.Outbound {
		for r := c.requests; r != nil; r = r.after {
			r.announceCut(reason)
		}
	}
}

// announceCut announces the abort of an outbound request, if it has a link or a channel to itself.
func (r *request) announceCut(reason Reason) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if call, ok := r.awaited.(l7.SocketOwner); ok {
		call.WithSocket(func(socket net.Conn) {
			if announcer, ok := socket.(interface{ AnnounceCut(reason string) }); ok {
				announcer.AnnounceCut(string(reason))
			}
		})
	}
}

// cutOf returns the cut that made a connection fail, or the zero Cut if neither proxy closed it. linkErr is the error of a link that the
// connection doesn't own, and may be nil.
func (c *connection) cutOf(linkErr error) flow.Cut {
	c.mu.Lock()
	reason, cause := c.reason, meshlink.AsCut(linkErr)
	if c.stream != nil {
		cause = cmp.Or(c.stream.Cut(), cause)
	}
	c.mu.Unlock()

	self := c.direction.Party()
	switch {
	case reason != "":
		return flow.Cut{Reason: string(reason), By: self, ReportedBy: self}
	case cause == nil:
		return flow.Cut{}
	case cause.Remote:
		return flow.Cut{Reason: string(knownCutReason(cause)), By: self.Other(), ReportedBy: self}
	default:
		return flow.Cut{Reason: cause.Reason, By: self, ReportedBy: self}
	}
}

// knownCutReason validates a reason from another proxy, which must not be able to put arbitrary text into logs and counters.
func knownCutReason(cause *meshlink.CutError) Reason {
	if link.RefusalOf(cause) != nil {
		return ReasonOverload
	}

	switch reason := Reason(cause.Reason); reason {
	case ReasonPolicyChanged, ReasonRemoved, ReasonRoleLost, ReasonDraining, ReasonDrained, ReasonIdle, ReasonAged, ReasonExpired,
		ReasonUntrusted, ReasonRevoked, ReasonLost, ReasonFilterRefused, ReasonFilterFailed, ReasonFilterMissing,
		ReasonOverload, ReasonClientGone:
		return reason
	default:
		return ReasonOther
	}
}

// sessionCut counts and returns the cut that ended a TCP session or a UDP link, if any. reason is empty if it ended normally.
func (f *flowCounter) sessionCut(c *connection, reason Reason) flow.Cut {
	if reason == "" {
		return flow.Cut{}
	}
	cut := c.cutOf(nil)
	f.countCut(meter.Link{Source: c.source, Destination: c.target, Instance: c.endpoint}, cut)
	return cut
}

// requestCut counts and returns the cut that made a request fail, if any.
func (f *flowCounter) requestCut(rec *l7.Record, r *request) flow.Cut {
	c := r.conn
	cut := c.cutOf(rec.Err)
	if r.cut { // only its stream was canceled; no review can reach the request anymore
		cut = flow.Cut{Reason: string(ReasonPolicyChanged), By: c.direction.Party(), ReportedBy: c.direction.Party()}
		if r.ingress.inUse() && r.ingress.overdue {
			cut.Reason = string(ReasonRemoved)
		}
	}
	if !r.mirrored {
		f.countCut(meter.Link{Source: rec.Source, Destination: r.target, Instance: rec.Endpoint}, cut)
	}
	return cut
}

func (f *flowCounter) countCut(edge meter.Link, cut flow.Cut) {
	if cut.Reason != "" && !edge.Destination.IsZero() {
		f.meter.Edge(edge).Counter(&meter.Outcome{Side: tally.Ejection, Reason: tally.CutReason(cut)}).Session()
	}
}

package dataplane

import (
	"time"

	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/meter"
	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/proxy/l7"
)

// A caller's proxy counts its attempts for each instance, and rollout guards rely on those counts. The servers can't query a
// peer mesh's hosts, so the instance's own proxy counts that mesh's calls. It leaves out whatever the link between the sites
// could have caused.

// crossesMeshes reports whether an inbound connection's caller has another trust domain.
func (c *connection) crossesMeshes() bool { return c.source.TrustDomain != c.target.TrustDomain }

// peerAttempts returns the counters for an inbound connection's instance, or nil unless the caller is in a peer mesh.
func (f *flowCounter) peerAttempts(c *connection) *meter.Edge {
	if !c.crossesMeshes() || c.endpoint == "" || f.plan.current().config.Peer(c.source.TrustDomain) == nil {
		return nil
	}

	return f.meter.Edge(meter.Link{Source: c.source, Destination: c.target, Instance: c.endpoint})
}

// countPeerRequest counts an inbound request as an attempt, if it came from a peer mesh and was passed to the application.
func (f *flowCounter) countPeerRequest(rec *l7.Record, r *request) {
	edge := f.peerAttempts(r.conn)
	if edge == nil || r.in == nil || r.try.began.IsZero() || r.mirrored {
		return
	}

	o := meter.Outcome{Side: tally.Attempt, Reason: tally.FromPeer, Decision: flow.Passed}

	switch reason := rec.Reason; {
	case reason == l7.ConnectFailed, reason == l7.UpstreamReset, reason == l7.UpstreamProtocol:
		o.Class = 5
	case reason == l7.Timeout && rec.Status == reason.Status() && r.ex.BodyConsumed():
		o.Class = 5
	case reason == l7.None, reason == l7.EarlyResponse:
		o.Class = uint8(max(r.class(rec.Status), 2)) //nolint:gosec // below flow.Classes
	case reason != l7.ClientGone:
		return
	case rec.Status != 0: // the response had started
		o.Class = max(flow.StatusClass(rec.Status, 0), 2)
	case !r.ex.BodyConsumed() || !f.waitedTooLong(rec, r):
		return // a broken link also ends uploads and long polls
	}

	end := r.try.answered
	if end.IsZero() {
		end = time.Now()
	}

	edge.Counter(&o).Request(end.Sub(r.try.began))
}

// countPeerSession counts an inbound TCP session as an attempt, if it came from a peer mesh. reason is empty if it has opened.
func (f *flowCounter) countPeerSession(c *connection, reason Reason) {
	if c.direction != flow.Inbound || reason != "" && reason != ReasonConnect {
		return
	}

	if edge := f.peerAttempts(c); edge != nil {
		o := meter.Outcome{Side: tally.Attempt, Reason: tally.FromPeer, Decision: flow.Passed}
		if reason != "" {
			o.Class = 5
		}

		edge.Counter(&o).Session()
	}
}

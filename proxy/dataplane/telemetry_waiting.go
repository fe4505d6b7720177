package dataplane

import (
	"strings"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy/balance"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/meter"
	"github.com/meshd/meshd/proxy/internal/pacing"
	"github.com/meshd/meshd/proxy/l7"
)

// A request whose body is larger than uploadSize, or took longer than uploadTime to send, is an upload. Processing it can take much
// longer than the endpoint's other requests.
const (
	uploadSize = 1 << 20
	uploadTime = time.Second
)

// waitingCall caches what the first scan found out about a waiting request. Templates can change when the meter replaces its counters,
// which must not end a stall.
type waitingCall struct {
	call     flow.Call
	endpoint meter.Endpoint
	mayBlock bool
}

// A nextHop is where a request's latest attempt went: to a local application, or to another proxy.
type nextHop struct {
	// direction is empty if there was no attempt.
	direction flow.Direction
	// node is empty for a local application, because a proxy doesn't know the name of its own node.
	node, instance string
}

func nextHopOf(r *request) nextHop {
	switch {
	case r.in != nil:
		return nextHop{direction: flow.Inbound, instance: r.in.InstanceID()}
	case r.try.endpoint != nil:
		return nextHop{direction: flow.Outbound, node: r.try.endpoint.key.Node, instance: r.try.endpoint.key.Instance}
	default:
		return nextHop{}
	}
}

// link returns the services and the port of the request that took this hop.
func (h nextHop) link(r *request) meter.Link {
	if h.direction == flow.Inbound {
		return meter.Link{Source: r.conn.source, Destination: r.in.Service, Port: r.in.Port}
	}

	to := r.try.endpoint

	return meter.Link{Source: to.key.source, Destination: to.key.service, Port: to.port}
}

// observePace records how long an application took to complete a request.
func (f *flowCounter) observePace(rec *l7.Record, r *request, counter *meter.Counter, class uint8) {
	fromApplication := rec.Status != 0 && !r.try.far && (rec.Reason == l7.None || rec.Reason == l7.ClientGone)
	hop := nextHopOf(r)
	if !fromApplication || hop.direction == "" || r.injected || rec.Upgrade != "" {
		return
	}

	f.paces.Observe(counter.Endpoint(view(rec.RawQuery)), &meter.Completion{
		Node: hop.node, Instance: hop.instance, Ended: rec.Start.Sub(f.started) + rec.Duration, Took: rec.Duration, Succeeded: class < 4,
	})
}

// gaveUpWaiting reports whether a gRPC client canceled a call because the response didn't come. Clients also cancel streams and hedged
// calls, so it takes an expired deadline, or a long wait for a method that is usually fast.
func (f *flowCounter) gaveUpWaiting(rec *l7.Record, r *request) bool {
	hop := nextHopOf(r)
	if rec.Reason != l7.ClientGone || rec.Status != 0 || hop.direction == "" || meter.MayBlock(view(rec.Path), "") {
		return false
	}

	return r.times.clientDeadlineHit(rec.Start.Add(rec.Duration)) || f.waitedTooLong(rec, r)
}

// waitedTooLong reports whether a request that had a next hop waited long for an endpoint that is usually fast.
func (f *flowCounter) waitedTooLong(rec *l7.Record, r *request) bool {
	if rec.Duration < balance.HangThreshold {
		return false
	}

	hop := nextHopOf(r)
	_, endpoint := f.meter.Edge(hop.link(r)).Endpoint(view(rec.Method), view(rec.Path), view(rec.RawQuery), r.grpc)

	return f.paces.Of(endpoint, hop.node, hop.instance, time.Since(f.started)).Fast
}

// waiting returns the fully sent requests that have no response headers yet.
func (f *flowCounter) waiting(conns *connTable) []flow.WaitingGroup {
	var groups []flow.WaitingGroup
	positions := map[flow.WaitingGroup]int{}

	for c := range pacing.Each(conns.live.All(), nil) {
		c.mu.Lock()
		for r := c.requests; r != nil; r = r.after {
			one, ok := f.waitingLocked(r)
			if !ok {
				continue
			}

			key := flow.WaitingGroup{Direction: one.Direction, Call: one.Call, Node: one.Node, Instance: one.Instance}
			position, found := positions[key]
			if !found {
				position = len(groups)
				positions[key] = position
				groups = append(groups, key)
			}

			groups[position].Add(one.Waiting)
			groups[position].Known += one.Known
		}
		c.mu.Unlock()
	}

	return groups
}

// waitingLocked describes a request if it is waiting. The caller must hold conn.mu.
func (f *flowCounter) waitingLocked(r *request) (group flow.WaitingGroup, ok bool) {
	waited := r.ex.SilentFor()
	if waited < flow.MinWait || r.ex.Responded() || !r.ex.BodyConsumed() {
		return group, false
	}

	// The request line and the destination don't change during a call, and the call can't be closed while r.mu is held.
	r.mu.Lock()
	defer r.mu.Unlock()

	if _, calling := r.awaited.(l7.Call); !calling || r.canceled != l7.None || r.ex.Upgrade != "" || r.mirrored {
		return group, false
	}

	hop := nextHopOf(r)
	if hop.direction == "" {
		return group, false
	}

	link := hop.link(r)
	if r.waiting == nil || r.waiting.call.Destination != link.Destination { // a retry can fail over to another service
		r.waiting = f.describeWaiting(r, link, waited)
	}

	pace := f.paces.Of(r.waiting.endpoint, hop.node, hop.instance, time.Since(f.started))
	group = flow.WaitingGroup{Direction: hop.direction, Call: r.waiting.call, Node: hop.node, Instance: hop.instance}
	group.Waiting = flow.WaitingRequest(waited, pace.Silence, pace.Fast && !r.waiting.mayBlock)
	if pace.Fast || pace.Polling || r.waiting.mayBlock {
		group.Known = 1
	}

	return group, true
}

func (f *flowCounter) describeWaiting(r *request, link meter.Link, waited time.Duration) *waitingCall {
	head := &r.ex.Request
	method, path, query := cut(head.Method, flow.MaxMethod), view(head.Path), view(head.RawQuery)
	if r.opaque {
		path = ""
	}

	template, endpoint := f.meter.Edge(link).Endpoint(method, path, query, r.grpc)
	upload := head.Length > uploadSize || head.Length != 0 && time.Since(r.ex.Record.Start)-waited > uploadTime
	external := r.in != nil && r.in.Egress // unrelated hosts share its templates

	return &waitingCall{
		call:     flow.Call{Source: link.Source, Destination: link.Destination, Port: link.Port, Method: method, Path: template},
		endpoint: endpoint,
		mayBlock: upload || external || meter.MayBlock(path, query) || r.headers.asksToWait(),
	}
}

// asksToWait reports whether an inbound request asks for server-sent events, or for a long poll (RFC 7240, section 4.3).
func (h *headers) asksToWait() bool {
	accept, _ := h.fields.Value("accept", 0)
	prefer, _ := h.fields.Value("prefer", 0)

	return strings.Contains(view(accept), "text/event-stream") || strings.Contains(view(prefer), "wait")
}

// addWaiting adds waiting requests to the edges of a sample.
func addWaiting(sample *flow.Sample, groups []flow.WaitingGroup) {
	type edgeKey struct {
		direction           flow.Direction
		source, destination spiffe.ID
	}

	totals := map[edgeKey]flow.Waiting{}
	for _, group := range groups {
		key := edgeKey{group.Direction, group.Source, group.Destination}
		total := totals[key]
		total.Add(group.Waiting)
		totals[key] = total
	}

	for i := range sample.Edges {
		edge := &sample.Edges[i]
		edge.Waiting = totals[edgeKey{edge.Direction, edge.Source, edge.Destination}]
	}
}

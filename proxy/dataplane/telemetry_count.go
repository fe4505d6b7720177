package dataplane

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/meter"
	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/internal/pacing"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/metrics"
)

// openEvery is the interval, in sweeps, at which calls that are still open are counted as in use.
const openEvery = 60

// flowCounter counts requests, sessions and attempts for the traffic history.
type flowCounter struct {
	log   *slog.Logger
	plan  *activePlan
	meter *meter.Meter

	paces   *meter.Paces
	started time.Time // the origin of the times in paces
}

// endpointMeters are where the traffic to an endpoint is counted.
type endpointMeters struct{ calls, attempts meter.Ref }

func (f *flowCounter) callsTo(e *endpoint) *meter.Edge {
	if edge := e.meters.calls.Load(); edge != nil {
		return edge
	}
	return e.meters.calls.Store(f.meter.Edge(meter.Link{Source: e.key.source, Destination: e.key.service, Port: e.port}))
}

func (f *flowCounter) attemptsAt(e *endpoint) *meter.Edge {
	if edge := e.meters.attempts.Load(); edge != nil {
		return edge
	}
	return e.meters.attempts.Store(f.meter.Edge(meter.Link{Source: e.key.source, Destination: e.key.service, Node: e.key.Node, Instance: e.key.Instance}))
}

// callsOn returns the counters of a connection whose destination and port stay the same: an inbound one, or a TCP session.
func (f *flowCounter) callsOn(c *connection) *meter.Edge {
	if edge := c.calls.Load(); edge != nil {
		return edge
	}
	return c.calls.Store(f.meter.Edge(meter.Link{Source: c.source, Destination: c.target, Port: c.port}))
}

// unsent returns the counters of an outbound call for which no instance was picked. to may be nil.
func (f *flowCounter) unsent(c *connection, to *destination, edge meter.Link, o *meter.Outcome) *meter.Edge {
	o.Side = tally.Unsent
	if to != nil {
		edge.Destination, edge.Port = to.cluster.Service, to.cluster.Port
	} else if route := f.plan.current().upstreams[c.listener]; route != nil {
		edge.Port = route.cluster.Port
		if o.Decision == flow.Denied && route.guard != nil && c.owner.admitted.Load() == nil {
			o.Decision = flow.Refused // the caller wasn't the service, so this must not suggest an intention
		}
	}
	return f.meter.Edge(edge)
}

// observation returns the verdict of an observe-mode intention.
func (s *subject) observation() flow.Observation { return observationOf(s.observed) }

func observationOf(o intentions.Observation) flow.Observation {
	return flow.Observation{Would: string(o.Would), Intention: o.Intention, Reason: string(o.Reason), Version: o.Version}
}

// countRequest counts a request that is over, and had a destination.
func (f *flowCounter) countRequest(direction flow.Direction, rec *l7.Record, r *request) {
	result := f.requestResult(direction, rec, r)
	o := meter.Outcome{Method: view(rec.Method), Upgrade: rec.Upgrade, Decision: result.Verdict, Class: result.Class}
	if r.observed.Would != "" {
		o.Observation = r.observation()
	}
	var edge *meter.Edge
	switch {
	case direction == flow.Inbound:
		edge = f.callsOn(r.conn)
		f.countPeerRequest(rec, r)
	case r.try.endpoint == nil:
		edge = f.unsent(r.conn, r.routing.to, meter.Link{Source: rec.Source, Destination: r.target}, &o)
		if r.routing.trial != nil && r.routing.trial.responded {
			o.Side = tally.Sent
		}
	case r.try.began.IsZero() || r.try.undelivered && !r.try.far:
		edge, o.Side = f.callsTo(r.try.endpoint), tally.Unsent
	default:
		edge, o.Side = f.callsTo(r.try.endpoint), tally.Sent
	}
	if o.Side == tally.Unsent && o.Decision == flow.Passed {
		o.Decision = flow.Failed // such as a redirect of a route
	}
	path := view(rec.Path)
	if r.opaque {
		path = "" // a rule built from a template would reject it
	}
	counter := edge.Request(path, r.grpc, &o)
	if r.mirrored { // it needs an intention, but the original was counted
		counter.Use()
		return
	}
	counter = counter.WithStatus(r.statusCode(rec, o.Class))
	counter.Detours(r.attempts-1, r.injected)
	counter.Request(rec.Duration)
	f.observePace(rec, r, counter, o.Class)
	r.edge.Outcomes.Count(result.Outcome(), rec.Duration)
}

// statusCode returns the status code under which a request of the given class is counted, or 0 if it got no response.
func (r *request) statusCode(rec *l7.Record, class uint8) uint16 {
	status := rec.Status
	if r.grpc && r.status != noStatus {
		status = flow.HTTPEquivalent(r.status)
	}

	switch {
	case class == 0:
		return 0
	case status/100 != int(class): // the response broke after a successful header, so it counts as a 5xx
		return 502
	default:
		return uint16(status) //nolint:gosec // it has three digits
	}
}

// requestResult returns how a request ended, after all retries. Its edge, its endpoint and its site all count this result.
func (f *flowCounter) requestResult(direction flow.Direction, rec *l7.Record, r *request) flow.Result {
	result := flow.Result{Verdict: flow.Passed, Class: uint8(r.class(rec.Status))} //nolint:gosec // below flow.Classes
	if rec.Reason == l7.None && !r.try.far {
		return result
	}

	// One of the two proxies has ended the request.
	reason := cmp.Or(rec.Reason, r.try.reason)
	verdict := verdictOf(reason)

	switch {
	case r.decision.Reason == intentions.ReasonPath: // it gets the same response as a bad request
		result.Verdict = flow.Denied
	case verdict == flow.Denied || verdict == flow.Limited:
		result.Verdict = verdict
	case direction == flow.Outbound && r.try.reason != l7.None:
		result.Verdict = flow.Failed // only the destination knows its policy decision
	}

	if verdict == flow.Failed && result.Class > 1 && result.Class < 4 && reason.Status() >= 500 {
		result.Class = 5 // it broke after a good head
	}
	if r.grpc && f.gaveUpWaiting(rec, r) {
		result.Class = 0 // no response, as for HTTP, instead of the 4xx of CANCELLED
	}

	return result
}

// countAttempt counts a finished attempt for its instance.
func (f *flowCounter) countAttempt(r *request) {
	try := &r.try
	if try.began.IsZero() || r.mirrored { // an injected fault replaced it, or it is a mirrored request
		return
	}
	o := meter.Outcome{Side: tally.Attempt, Class: 2, Decision: verdictOf(try.reason)}
	switch {
	case try.undelivered && try.endpoint.key.lastResort:
		return
	case r.ingress.inUse() && r.ingress.edge.Oversized() != nil: // the gateway rejected it during the upload
		return
	case try.hung:
		o.Class = 5
	case try.local && o.Decision == flow.Failed && try.reason != l7.Timeout:
		return
	case !try.headed && o.Decision == flow.Passed:
		o.Class = 0 // the client has given up
	case try.reason != l7.None && o.Decision != flow.Failed: // refused on purpose, or left by the client in its body
	case try.failed():
		o.Class = max(o.Class, flow.StatusClass(min(try.status, 599), try.code))
	}
	end := try.answered
	if end.IsZero() {
		end = time.Now()
	}
	f.attemptsAt(try.endpoint).Counter(&o).Request(end.Sub(try.began))
}

// countDial counts an attempt to open a TCP session for its instance.
func (f *flowCounter) countDial(c *connection, e *endpoint, err error) {
	c.rejectedRemotely = errors.Is(err, link.ErrAppUnavailable) || errors.Is(err, link.ErrDenied) || link.IsRefusal(err)
	o := meter.Outcome{Side: tally.Attempt, Decision: flow.Passed}
	if err != nil {
		if link.IsLocalFailure(err) {
			return
		}
		o.Class = 5
	}
	f.attemptsAt(e).Counter(&o).Session()
}

// sessionResult returns the result of a TCP session that opens, or that is rejected with a verdict.
func (c *connection) sessionResult(verdict flow.Verdict) flow.Result {
	result := flow.Result{Verdict: verdict, Session: true}

	switch {
	case verdict != flow.Failed:
	case errors.Is(c.dialErr, link.ErrDenied): // by the destination's proxy
		result.Verdict = flow.Denied
	default:
		result.Class = 5
	}

	return result
}

// countSession counts a TCP session that opens, or a connection that is refused.
func (f *flowCounter) countSession(c *connection, verdict flow.Verdict) {
	if c.target.IsZero() {
		return
	}
	result := c.sessionResult(verdict)
	o := meter.Outcome{Decision: result.Verdict, Class: result.Class, Observation: c.observation()}
	if result.Verdict == flow.Failed && c.decision.Allowed {
		o.Decision = flow.Passed
	}
	switch {
	case c.direction == flow.Inbound:
	case verdict == flow.Passed:
		o.Side = tally.Sent
	default:
		edge := f.unsent(c, nil, meter.Link{Source: c.source, Destination: c.target}, &o)
		if c.rejectedRemotely {
			o.Side = tally.Sent
		}
		edge.Counter(&o).Session()
		return
	}
	f.callsOn(c).Counter(&o).Session()
}

func (f *flowCounter) countEjection(e *endpoint, reason string) {
	f.attemptsAt(e).Counter(&meter.Outcome{Side: tally.Ejection, Reason: reason}).Use()
}

// countOpen notes the calls to this host that have not ended. A session or a stream may last for months, and needs its intention
// all the time.
func (f *flowCounter) countOpen(conns *connTable) {
	for c := range pacing.Each(conns.live.All(), nil) {
		if c.direction != flow.Inbound {
			continue
		}
		c.mu.Lock()
		if c.spliced {
			f.callsOn(c).Counter(&meter.Outcome{Decision: flow.Passed, Observation: observationOf(c.observeOpen(nil))}).Use()
		}
		for r := c.requests; r != nil; r = r.after {
			// A recent request will be counted soon, once it is known whether its path exists.
			if !r.passed.Load() || r.refused || time.Since(r.ex.Record.Start) < time.Second {
				continue
			}
			path := r.forPolicy.Path
			if r.forPolicy.Readings != nil || r.opaque {
				path = "" // no single template covers them all
			}
			f.callsOn(c).Request(path, r.grpc, &meter.Outcome{
				Method: r.forPolicy.Method, Upgrade: r.headers.upgrade, Decision: flow.Passed, Observation: observationOf(c.observeOpen(&r.forPolicy)),
			}).Use()
		}
		c.mu.Unlock()
	}
}

func (f *flowCounter) close(ctx context.Context) {
	if err := f.meter.Close(time.Now()); err != nil {
		f.log.LogAttrs(ctx, slog.LevelWarn, "cannot save the final traffic counts", slog.Any("error", err))
	}
}

// emitBatches answers flow.Batches.
func (f *flowCounter) emitBatches(q flow.Query, conns *connTable, emit func(flow.Answer) error) error {
	pull, err := tally.DetailOf[tally.Pull](q)
	if err != nil {
		return err
	}
	if pull.Open {
		f.countOpen(conns)
	}
	for _, b := range f.meter.Pull(pull, time.Now()) {
		if err := emit(flow.Answer{Detail: tally.Detail(b)}); err != nil {
			return err
		}
	}
	var waiting []flow.WaitingGroup
	if pull.Waiting {
		waiting = flow.LimitWaiting(f.waiting(conns))
	}
	if len(waiting) > 0 {
		if err := emit(flow.Answer{Waiting: waiting}); err != nil {
			return err
		}
	}
	if pull.Sessions {
		return emit(flow.Answer{TCPTable: countSessions(conns)})
	}
	return nil
}

// routeCounter counts requests by the name of their routing rule, if the plan asks for it.
type routeCounter struct {
	enabled atomic.Bool
	metrics *metrics.Routes
}

// count counts a finished request. It ignores one that matched no named rule.
func (c *routeCounter) count(routing *routeState, class int, took time.Duration) {
	to := routing.to
	if to == nil || to.Action.Name == "" {
		return
	}

	series := to.ruleSeries.Load()
	if series == nil || series.Released() {
		source := routing.route.source

		// The destination is the service that owns the rule, even if the rule sends its requests elsewhere.
		series = c.metrics.Route(metrics.RouteKey{
			Source:      metrics.ServiceLabel(source),
			Destination: metrics.LabelIn(source.TrustDomain, routing.route.cluster.Service),
			Rule:        to.Action.Name,
		})
		to.ruleSeries.Store(series)
	}

	series.Count(class, took)
}

// inboundSessions returns a record for each connection from another proxy that is in use.
func (t *connTable) inboundSessions() (all []flow.Record) {
	for _, c := range t.live.All() {
		if record, count, since := c.inboundSessions(); count > 0 {
			record.Calls, record.Time = count, since
			all = append(all, record)
		}
	}
	return all
}

// emitSessions responds to a flow.Sessions query. It merges the records that differ only in Calls and Time.
func emitSessions(open []flow.Record, filter *flow.Filter, emit func(flow.Answer) error) error {
	groups := map[flow.Record]flow.Record{}
	for _, key := range open {
		if !filter.Between(key.Source, key.Destination) {
			continue
		}

		count, since := key.Calls, key.Time
		key.Calls, key.Time = 0, time.Time{}

		group, found := groups[key]
		if !found {
			group = key
		}
		if group.Calls += count; !found || since.Before(group.Time) {
			group.Time = since.UTC()
		}
		groups[key] = group
	}
	for chunk := range slices.Chunk(slices.Collect(maps.Values(groups)), flow.MaxRecords) {
		if err := emit(flow.Answer{Records: chunk}); err != nil {
			return err
		}
	}
	return emit(flow.Answer{Caught: true})
}

// inboundSessions returns what a connection from another proxy is carrying: one TCP session or UDP link, or its requests in progress. An
// idle HTTP connection carries nothing. key identifies the caller and the port.
func (c *connection) inboundSessions() (key flow.Record, count uint64, since time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.fromMeshLocked() {
		return key, 0, since
	}
	in := c.inbound
	key = flow.Record{
		Kind: flow.TCP, Direction: flow.Inbound, Verdict: flow.Passed, Opened: true,
		Source: c.source, Destination: in.Service, Endpoint: in.InstanceID(), Port: in.Port,
	}
	if _, udp := c.http.(*datagramLink); udp || c.usage.Open.Load() {
		return key, 1, c.started
	}
	for r := c.requests; r != nil; r = r.after {
		if r.passed.Load() && !r.refused {
			count, since = count+1, r.ex.Record.Start // the oldest request is last
		}
	}
	return key, count, since
}

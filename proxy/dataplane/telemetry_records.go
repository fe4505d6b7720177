package dataplane

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"net/netip"
	"runtime"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/proxy/accesslog"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/metrics"
)

// sampleInterval is how often counters are sampled unless the query says otherwise.
const sampleInterval = 2 * time.Second

// Watch serves a query. It calls emit with past records and then with new ones, until ctx is done or emit fails. It returns nil
// when the query is complete or ctx is done. Traffic never waits for emit: records that overflow the queue are dropped, and
// counted in the response.
func (p *Plane) Watch(ctx context.Context, q flow.Query, emit func(flow.Answer) error) error {
	filter, err := q.Filter()
	if err != nil {
		return err
	}
	switch q.Want {
	case flow.Edges:
		return p.telemetry.watchEdges(ctx, q, filter, &p.conns, emit)
	case flow.Batches:
		return p.telemetry.flows.emitBatches(q, &p.conns, emit)
	case flow.Activity:
		select {
		case <-p.Active():
		case <-ctx.Done():
		}
		return nil
	case flow.Sessions:
		return emitSessions(append(p.conns.inboundSessions(), p.meshGateway.Sessions()...), filter, emit)
	case flow.Stacks:
		return emitStacks(emit)
	case flow.Unreachable:
		return emit(p.plan.current().ejections(p.meshGateway, time.Now()))
	default:
		return p.telemetry.recorder.Watch(ctx, q, filter, emit)
	}
}

// watchEdges emits samples of the counters until ctx ends.
func (t *telemetry) watchEdges(ctx context.Context, q flow.Query, filter *flow.Filter, conns *connTable, emit func(flow.Answer) error) error {
	tick := time.NewTicker(cmp.Or(time.Duration(q.Interval), sampleInterval))
	defer tick.Stop()
	for {
		sample := t.sample(filter)
		addWaiting(sample, t.flows.waiting(conns))

		if err := emit(flow.Answer{Sample: sample, Caught: true}); err != nil {
			return err
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			return nil
		}
	}
}

// sample reads the counters of the edges that a filter selects.
func (t *telemetry) sample(filter *flow.Filter) *flow.Sample {
	out := &flow.Sample{
		Time: time.Now().UTC(), Session: t.session, Bounds: metrics.DurationBuckets(), ResponseBounds: metrics.ResponseBuckets(), Edges: []flow.Edge{},
	}
	trustDomain := t.plan.current().config.TrustDomain
	for key, e := range t.metrics.Edges() {
		one := flow.Edge{Direction: key.Direction, Source: key.Source}
		if !key.Destination.IsZero() {
			one.Destination = spiffe.Service(cmp.Or(key.TrustDomain, trustDomain), key.Destination.Namespace, key.Destination.Name)
		}
		if filter.Between(one.Source, one.Destination) {
			e.Read(&one)
			out.Edges = append(out.Edges, one)
		}
	}
	t.addEjected(out, filter)
	return out
}

const (
	// maxStacks limits the size of the goroutine dump. Each connection has one or two goroutines, at about 1 KiB each.
	maxStacks = 16 << 20
	// stacksPiece is the chunk size in which the dump is sent.
	stacksPiece = 256 << 10
)

// emitStacks emits all goroutine stacks: functions, lines and addresses, but no memory contents.
func emitStacks(emit func(flow.Answer) error) error {
	buf := make([]byte, maxStacks/16)
	n := runtime.Stack(buf, true)
	for n == len(buf) && n < maxStacks { // it did not fit
		buf = make([]byte, 4*len(buf))
		n = runtime.Stack(buf, true)
	}
	for piece := range slices.Chunk(buf[:n], stacksPiece) {
		if err := emit(flow.Answer{Stacks: strings.ToValidUTF8(string(piece), "?")}); err != nil {
			return err
		}
	}
	return nil
}

// clientText returns the address of the side that opened the connection as text; empty for a unix socket.
func (c *connection) clientText() string {
	if c.ingress != nil {
		return c.ingress.peer.Address.String()
	}
	tcp, ok := c.client().(*net.TCPAddr)
	if !ok {
		return ""
	}
	ap := tcp.AddrPort()
	return netip.AddrPortFrom(ap.Addr().Unmap(), ap.Port()).String()
}

// logRequest writes a request to the access log. r is nil if it was refused before the handler was called.
func (t *telemetry) logRequest(direction flow.Direction, rec *l7.Record, r *request, closed flow.Cut) {
	e := accesslog.Entry{
		Kind: "http", Direction: string(direction), Source: rec.Source, Endpoint: rec.Endpoint, Request: rec,
		Sent: rec.RequestBytes, Received: rec.ResponseBytes, Duration: rec.Duration, Reason: rec.Reason.String(),
		CutReason: closed.Reason, CutBy: string(closed.By),
	}
	e.Decision.Rule = -1
	if rec.Reason == l7.NoLeaf || rec.Reason == l7.ConnectFailed {
		e.Cause = l7.AsError(rec.Err).Detail
	}
	if r != nil {
		e.Observed = r.observed
		e.Destination, e.Decision, e.Peer = r.target, r.decision, r.clientText()
		e.TraceID = r.traceID()
		if r.ingress.inUse() {
			e.RequestID = r.ingress.edge.ID
		}
		if r.grpc {
			e.GRPCStatus = flow.GRPCStatusName(r.status)
		}
		r.describe(&e, rec.Start.Add(rec.Duration))
	}
	t.access.Add(&e)
}

// describe adds a request's routing and the timing of its last attempt to its log entry.
func (r *request) describe(e *accesslog.Entry, end time.Time) {
	e.Attempts, e.Why, e.Injected, e.Mirror = r.attempts, r.why, r.injected, r.mirrored
	if to := r.routing.to; to != nil {
		e.Subset, e.RouteRule = to.subset, to.Action.Index+1
		if to.Action.Index >= 0 || r.routing.why != traffic.ByWeight {
			e.RoutedBy = string(r.routing.why)
		}
	}
	if try := &r.try; !try.answered.IsZero() {
		e.Dialing, e.Body = try.dialed, end.Sub(try.answered)
		e.Wait = try.answered.Sub(try.began) - try.dialed.Resolve - try.dialed.Connect - try.dialed.TLS
	}
}

// logConnection writes a TCP connection to the access log.
func (t *telemetry) logConnection(c *connection, sent, received int64, reason Reason, closed flow.Cut) {
	if t.access.Enabled() {
		cause := ""
		if reason == ReasonNoLeaf || reason == ReasonConnect {
			cause = c.cause
		}
		t.access.Add(&accesslog.Entry{
			Kind: "tcp", Direction: string(c.direction), Source: c.source, Destination: c.target, Endpoint: c.endpoint, Peer: c.clientText(),
			Sent: sent, Received: received, Duration: time.Since(c.started), Decision: c.decision, Reason: string(reason),
			Protocol: c.protocol, ServerName: c.serverName, Authority: c.outside, Subset: c.subset, Observed: c.observed, Cause: cause,
			CutReason: closed.Reason, CutBy: string(closed.By),
		})
	}
}

// requestFailure classifies the error of a request that couldn't connect.
func requestFailure(err error) flow.Failure {
	// A detail means that the proxy knows a better explanation than the socket's error, such as a mesh gateway in between.
	if e, ok := errors.AsType[*l7.Error](err); ok && e.Detail != "" {
		return flow.FailureOther
	}

	return causes.OfConnection(err)
}

// recordRequest records a request that failed, or that may be watched. r is nil if it was refused before the handler was called.
func (t *telemetry) recordRequest(direction flow.Direction, of *l7.Record, r *request) {
	seen := flow.Seen{
		Direction: direction, Verdict: verdictOf(of.Reason), Source: of.Source, Method: of.Method, Path: of.Path, Told: of.ErrorID != "",
	}
	grpcCode := noStatus
	if r != nil && r.grpc {
		grpcCode = r.status
	}
	seen.Status = flow.CountedStatus(of.Status, grpcCode, seen.Verdict)
	if r != nil {
		seen.Destination, seen.Observed = r.target, r.observation().Would != ""
		if r.ingress.inUse() && r.ingress.unadmitted {
			seen.Verdict = flow.Refused // a separate ring buffer, so that scanners can't evict denials
		}
		if r.edge != nil {
			r.edge.CountFailure(direction, of.Reason, seen.Verdict)
		}
	}
	t.recorder.Add(&seen, func() flow.Record {
		rec := newRecord(flow.HTTP, &seen, time.Now().Add(-of.Duration), of.Duration)
		rec.Endpoint, rec.Sent, rec.Received, rec.Reason, rec.ErrorID = of.Endpoint, of.RequestBytes, of.ResponseBytes, of.Reason.String(), of.ErrorID
		rec.Method, rec.Authority, rec.Path = cut(of.Method, flow.MaxMethod), cut(of.Authority, flow.MaxHost), cut(of.Path, flow.MaxPath)
		rec.Status, rec.Upgrade = of.Status, cut(of.Upgrade, flow.MaxMethod)
		rec.TraceID = r.traceID()
		if e, ok := errors.AsType[*l7.Error](of.Err); ok {
			switch {
			case e.Detail != "" && (e.Reason != l7.Denied || r != nil && r.decision.Reason == intentions.ReasonNone):
				rec.Cause = cut(e.Detail, flow.MaxCause)
			case e.Err != nil:
				rec.Cause = cut(e.Err.Error(), flow.MaxCause)
			}
		}
		if far, ok := errors.AsType[*remoteProxyError](of.Err); ok {
			rec.Reason, rec.Cause = far.reason, far.Error()
		}
		if rec.Reason == string(ReasonConnect) {
			rec.Failure = requestFailure(of.Err)
		}
		if r == nil {
			t.complete(&rec, nil, nil)
			return rec
		}
		if rec.Reason == string(ReasonOverload) {
			rec.Limit = limitOf(of.Err, r.conn)
		}
		if r.grpc {
			rec.GRPC = flow.GRPCStatusName(r.status)
		}
		t.complete(&rec, r.conn, &r.subject)
		rec.Peer = r.clientText()
		return rec
	})
}

// remoteProxyError indicates that a response came from the destination's proxy rather than its application.
type remoteProxyError struct{ reason string }

// Error returns what the proxy answered.
func (e *remoteProxyError) Error() string {
	return "the destination's proxy returned an error: " + e.reason
}

// noteRemoteError records an error from the destination's proxy, so that the caller's host knows the error ID that its client receives.
func noteRemoteError(r *l7.Record, head *l7.ResponseHead) {
	if id, ok := head.Fields.Value(l7.FieldErrorID, 0); ok && flow.ValidID(string(id)) {
		reason, _ := head.Fields.Value(l7.FieldError, 0)
		r.ErrorID, r.Err = string(id), &remoteProxyError{reason: cut(reason, flow.MaxMethod)}
	}
}

// verdictOf classifies a request by why it ended. One that failed after its response had begun has no error id.
func verdictOf(reason l7.Reason) flow.Verdict {
	switch reason {
	case l7.Denied, l7.PolicyChanged, l7.AuthzDenied, l7.FilterRefused:
		return flow.Denied
	case l7.RateLimited:
		return flow.Limited
	case l7.None, l7.ClientGone, l7.EarlyResponse, l7.Superseded:
		return flow.Passed
	default:
		return flow.Failed
	}
}

// refusalVerdict classifies a connection by why it was rejected.
func refusalVerdict(reason Reason) flow.Verdict {
	switch reason {
	case ReasonDenied, ReasonUntrusted, ReasonRevoked, ReasonNotHTTP, ReasonFilterRefused:
		return flow.Denied
	case ReasonRateLimited:
		return flow.Limited
	default:
		return flow.Failed
	}
}

// connectionRefused records a rejected connection.
func (t *telemetry) connectionRefused(c *connection, reason Reason) {
	if s := t.plan.current(); reason == ReasonNoLeaf {
		if err := s.checkLeaf(c.source, s.leaves[c.source]); err != nil {
			c.cause = err.Error()
		}
	}
	t.logConnection(c, 0, 0, reason, flow.Cut{})
	verdict := refusalVerdict(reason)
	if verdict == flow.Denied && !c.target.IsZero() {
		t.edge(c.direction, c.source, c.target).Denied.Inc()
	}
	if c.sessionResult(verdict).Outcome() == flow.OutcomeError && !c.target.IsZero() {
		t.edge(c.direction, c.source, c.target).Outcomes.CountFailedSession()
	}
	t.flows.countSession(c, verdict)
	t.flows.countPeerSession(c, reason)
	t.countOutside(c, &c.subject, flow.Record{Kind: flow.TCP, Authority: c.outside, Verdict: verdict, Reason: string(reason), Cause: c.cause})
	t.recordSession(c, verdict, reason, 0, 0, false)
}

// sessionOpened records a TCP session that begins to carry bytes.
func (t *telemetry) sessionOpened(c *connection) {
	if edge := t.metrics.OpenSession(c.edge); edge != c.edge {
		c.edge = edge
	}
	c.edge.Sessions.Inc()
	t.flows.countSession(c, flow.Passed)
	t.flows.countPeerSession(c, "")
	if c.leaving {
		t.countOutside(c, &c.subject, flow.Record{Kind: flow.TCP, Authority: c.outside, Verdict: flow.Passed})
	}
	if !t.recorder.Idle() {
		t.recordSession(c, flow.Passed, "", 0, 0, true)
	}
}

// sessionEnded records a TCP session that carried bytes.
func (t *telemetry) sessionEnded(c *connection, sent, received int64, reason Reason) {
	c.edge.Open.Add(-1)
	// A denial counts only on the host that enforced it, so check for one before adopting the other proxy's reason.
	denied := reason.denies()
	closed := t.flows.sessionCut(c, reason)
	reason = cmp.Or(Reason(closed.Reason), reason)
	t.logConnection(c, sent, received, reason, closed)
	verdict := flow.Passed
	if denied {
		verdict = flow.Denied
		c.edge.Denied.Inc()
	} else if t.recorder.Idle() {
		return
	}
	t.recordSession(c, verdict, reason, sent, received, false)
}

func (t *telemetry) recordSession(c *connection, verdict flow.Verdict, reason Reason, sent, received int64, opened bool) {
	seen := flow.Seen{Direction: c.direction, Verdict: verdict, Source: c.source, Destination: c.target, Observed: c.observation().Would != ""}
	t.recorder.Add(&seen, func() flow.Record {
		rec := newRecord(flow.TCP, &seen, c.started, time.Since(c.started))
		rec.Endpoint, rec.Sent, rec.Received, rec.Reason, rec.Opened = c.endpoint, sent, received, string(reason), opened
		rec.Authority, rec.Cause = cut(c.outside, flow.MaxHost), cut(c.cause, flow.MaxCause)
		if reason == ReasonConnect && c.cause != "" {
			rec.Failure = causes.OfConnection(c.dialErr)
		}
		if reason == ReasonOverload {
			rec.Limit = limitOf(c.dialErr, c)
		}
		if route := c.routeOf(t.plan.current()); route != nil && reason == ReasonDenied {
			rec.Cause = cut(c.denial(route), flow.MaxCause)
		}
		if reason == ReasonDenied && rec.Cause == "" && c.dialErr != nil {
			rec.Cause = cut(c.dialErr.Error(), flow.MaxCause)
		}
		t.complete(&rec, c, &c.subject)
		return rec
	})
}

// handshakeFailed records a connection on the mesh port whose caller did not prove its identity. name is the server name that the caller
// requested, if the handshake got that far.
func (t *telemetry) handshakeFailed(peer net.Addr, took time.Duration, reason Reason, cause error, name string) {
	if t.access.Enabled() {
		e := accesslog.Entry{
			Kind: "tcp", Direction: string(flow.Inbound), Peer: peer.String(), Duration: took, Reason: string(reason),
			Decision: intentions.Decision{Rule: -1},
		}
		if reason == ReasonNoLeaf || reason == ReasonExpired {
			e.Cause = cut(cause.Error(), flow.MaxCause)
		}
		t.access.Add(&e)
	}
	verdict := flow.Refused
	switch reason {
	case ReasonClosed: // a probe of the port, such as a load balancer's
		return
	case ReasonNoLeaf, ReasonHandshakeTimeout:
		verdict = flow.Failed
	default:
	}
	seen := flow.Seen{Direction: flow.Inbound, Verdict: verdict}
	s := t.plan.current()
	in := s.inbounds[name]
	if in != nil {
		seen.Destination = in.Service
	}
	t.recorder.Add(&seen, func() flow.Record {
		rec := newRecord(flow.TCP, &seen, time.Now().Add(-took), took)
		rec.Peer, rec.Reason, rec.Cause = peer.String(), string(reason), cut(cause.Error(), flow.MaxCause)
		if in != nil {
			rec.Endpoint, rec.Port = in.Instance, in.Port
		}
		t.complete(&rec, nil, nil)
		return rec
	})
}

func newRecord(kind flow.Kind, seen *flow.Seen, began time.Time, took time.Duration) flow.Record {
	return flow.Record{
		Time: began.UTC(), Kind: kind, Direction: seen.Direction, Verdict: seen.Verdict, Source: seen.Source, Destination: seen.Destination,
		DurationMS: float64(took.Microseconds()) / 1000,
	}
}

// complete fills in details from the current plan and, if c is not nil, from the connection.
func (t *telemetry) complete(rec *flow.Record, c *connection, of *subject) {
	s := t.plan.current()
	rec.Plan = s.config.Position
	if rec.ErrorID == "" && rec.Verdict != flow.Passed { // its client was told no error id
		rec.ErrorID = fmt.Sprintf("%06x", rand.Uint32()>>8) //nolint:gosec // a name, not a secret
	}
	if c == nil {
		return
	}
	rec.Peer = c.clientText()
	if in := s.inbounds[c.name]; in != nil {
		rec.Port = in.Port
	} else if route := s.upstreams[c.listener]; route != nil {
		rec.Port = route.cluster.Port
	}
	d := of.decision
	rec.Decision, rec.Cause = string(d.Reason), cmp.Or(rec.Cause, d.Token.String())
	rec.Observed = of.observation()
	if !d.Key.IsZero() {
		rec.Intention = d.Key.String()
	}
	if d.Reason == intentions.ReasonRule {
		rule := d.Rule
		rec.Rule = &rule
	}
}

func cut[T string | []byte](s T, limit int) string { return string(s[:min(len(s), limit)]) }

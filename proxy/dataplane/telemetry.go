package dataplane

import (
	"context"
	"crypto/rand"
	"errors"
	"log/slog"
	"sync"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/accesslog"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/meter"
	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/metrics"
	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/proxy/tracing"
)

// telemetry reports what the plane does: metrics, the access log, flow records, spans and traffic counts. It never decides anything.
// Each sink does its own locking.
type telemetry struct {
	log  *slog.Logger
	plan *activePlan

	metrics  *metrics.Metrics
	traffic  *metrics.Traffic
	callouts *metrics.Callouts
	access   *accesslog.Log
	recorder *flow.Recorder
	outbox   *tracing.Outbox
	flows    flowCounter
	routes   routeCounter
	lost     func(proxy.Loss)
	session  string // identifies this process in samples
}

func newTelemetry(cfg Config, plan *activePlan) telemetry {
	session := rand.Text()
	return telemetry{
		log: cfg.Log, plan: plan, session: session, lost: cfg.Lost,
		metrics:  metrics.New(cfg.Registerer, plan.age),
		traffic:  metrics.NewTraffic(cfg.Registerer),
		callouts: metrics.NewCallouts(cfg.Registerer),
		routes:   routeCounter{metrics: metrics.NewRoutes(cfg.Registerer)},
		access:   accesslog.New(cfg.Log, cfg.Registerer),
		recorder: flow.NewRecorder(),
		outbox:   newOutbox(cfg),
		flows: flowCounter{
			log: cfg.Log, plan: plan, meter: meter.New(session, cfg.StateDir, time.Now()), paces: &meter.Paces{}, started: time.Now(),
		},
	}
}

// startOutbox delivers spans until stop is called, whether or not ctx has ended.
func (t *telemetry) startOutbox(ctx context.Context) (stop func()) {
	ctx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	var running sync.WaitGroup
	running.Go(func() { t.outbox.Run(ctx) })
	return func() {
		cancel()
		running.Wait()
	}
}

// edge returns the series of a pair of services, of which either may be a peer's.
func (t *telemetry) edge(direction flow.Direction, source, destination spiffe.ID) *metrics.Edge {
	key := metrics.EdgeKey{Direction: direction, Source: source, Destination: flow.Service(destination)}
	if direction == flow.Outbound && destination.TrustDomain != source.TrustDomain {
		key.TrustDomain = destination.TrustDomain
	}
	return t.metrics.Edge(key)
}

// decided counts and logs a decision.
func (t *telemetry) decided(ctx context.Context, c *connection, to catalog.Name, d intentions.Decision) {
	t.metrics.Decided(d)
	if !t.log.Enabled(ctx, slog.LevelDebug) {
		return
	}
	t.log.LogAttrs(ctx, slog.LevelDebug, "intention decided", slog.String("source", c.source.String()),
		slog.String("destination", to.String()), slog.Bool("allowed", d.Allowed), slog.String("reason", string(d.Reason)),
		slog.String("intention", d.Key.String()), slog.Int("rule", d.Rule))
}

// refuse counts and logs a rejected connection.
func (t *telemetry) refuse(ctx context.Context, c *connection, reason Reason) {
	t.metrics.Refused.WithLabelValues(string(c.direction), string(reason)).Inc()
	t.log.LogAttrs(ctx, slog.LevelDebug, "connection rejected", c.attrs(reason)...)
	t.connectionRefused(c, reason)

	if c.losesData.Load() && c.sessionResult(refusalVerdict(reason)).Verdict != flow.Denied {
		t.dataLost(c, reason)
	}
}

func (t *telemetry) refuseHandshake(ctx context.Context, nc *sock.Conn, accepted time.Time, err error, serverName string) {
	reason := handshakeReason(err)
	t.metrics.HandshakeErrors.WithLabelValues(string(reason)).Inc()
	t.log.LogAttrs(ctx, slog.LevelDebug, "handshake failed", slog.String("peer", nc.RemoteAddr().String()),
		slog.String("reason", string(reason)), slog.Any("error", err))
	t.handshakeFailed(nc.RemoteAddr(), time.Since(accepted), reason, err, serverName)

	if reason == ReasonPlaintext { // the handshake has read the client's data, so a close would look like a delivery
		sock.Reset(nc)
		return
	}

	_ = nc.Close()
}

// upstreamAttr names a cluster in a log line.
func upstreamAttr(cluster string) slog.Attr {
	return slog.String("upstream", proxy.DescribeCluster(cluster))
}

func (t *telemetry) endpointFailed(ctx context.Context, e *endpoint, err error) {
	t.log.LogAttrs(ctx, slog.LevelDebug, "cannot connect to endpoint",
		upstreamAttr(e.key.Cluster), slog.String("instance", e.key.Instance), slog.Any("error", err))
}

// requestEnded counts and records a request that is over.
func (t *telemetry) requestEnded(direction flow.Direction, rec *l7.Record) {
	r, ok := rec.User.(*request)
	if ok && r.edge != nil {
		r.edge = t.metrics.Use(r.edge)
	}
	if ok && r.conn.leaving {
		direction = r.conn.direction // the caller's proxy may have acted as the destination's proxy
		t.countOutsideRequest(rec, r)
	}
	if rec.Reason != l7.None {
		t.metrics.Failures.WithLabelValues(string(direction), rec.Reason.String()).Inc()
	}
	if refused, isRefused := errors.AsType[*http1.Error](rec.Err); isRefused && refused.Limit != "" {
		t.metrics.HTTP1Refusals.WithLabelValues(string(refused.Limit)).Inc()
	}
	if ok {
		r.completeStatus(rec)
		defer r.free()
		if r.routing.to != nil {
			if len(r.routing.route.targets) > 1 {
				r.routing.credit(&r.subject)
			}
			r.try.zone.Add(rec.RequestBytes, rec.ResponseBytes)
		}
	}
	var span *tracing.Span
	if ok && r.tracer != nil {
		span = r.endTrace(rec) // before the records: a failure may get a trace only now
	}
	var closed flow.Cut
	if ok && rec.Reason != l7.None {
		closed = t.flows.requestCut(rec, r)
	}
	if t.access.Enabled() {
		t.logRequest(direction, rec, r, closed)
	}
	if rec.Reason != l7.None || rec.ErrorID != "" || !t.recorder.Idle() {
		t.recordRequest(direction, rec, r)
	}
	if !ok || r.edge == nil { // refused before the handler was called, or without a destination
		return
	}
	t.flows.countRequest(direction, rec, r)
	if r.mirrored {
		t.traffic.Copies.WithLabelValues(t.metrics.SourceLabel(rec.Source), rec.Destination.String(), metrics.Class(r.class(rec.Status))).Inc()
		return
	}
	r.edge.Requests[r.class(rec.Status)].Inc()
	r.edge.Duration.Observe(rec.Duration.Seconds())
	if t.routes.enabled.Load() {
		t.routes.count(&r.routing, r.class(rec.Status), rec.Duration)
	}
	if span != nil {
		r.edge.Show(span)
	}
	if r.grpc {
		t.metrics.CountGRPC(r.edge, r.status)
	}
	if rec.Err != nil && t.log.Enabled(context.Background(), slog.LevelDebug) {
		t.log.LogAttrs(context.Background(), slog.LevelDebug, "request failed", slog.String("error_id", rec.ErrorID),
			slog.String("source", r.conn.source.String()), slog.String("destination", rec.Destination.String()),
			slog.String("reason", rec.Reason.String()), slog.Int("status", rec.Status), slog.Any("error", rec.Err))
	}
}

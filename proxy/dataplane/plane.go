package dataplane

import (
	"context"
	"crypto/rand"
	"crypto/tls"
	"errors"
	"log/slog"
	"maps"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/handshake"
	"github.com/meshd/meshd/intentions/jwt"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/accesslog"
	"github.com/meshd/meshd/proxy/dial"
	"github.com/meshd/meshd/proxy/egress"
	"github.com/meshd/meshd/proxy/filterchain"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/meter"
	"github.com/meshd/meshd/proxy/http2"
	"github.com/meshd/meshd/proxy/l7"
	peerrelay "github.com/meshd/meshd/proxy/meshgateway"
	"github.com/meshd/meshd/proxy/metrics"
	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/proxy/tracing"
)

const (
	// sweepInterval is how often live connections are checked for what no plan announces: expired intentions and certificates, and
	// idleness.
	sweepInterval = time.Second
	// lostAfter is how long a peer may leave data unacknowledged; see sock.Conn.Unanswered. It is checked every lostEvery sweeps.
	// Keep-alive finds the lost peer of a silent connection in about the same time.
	lostAfter = 20 * time.Second
	lostEvery = 5
)

// ErrStopped is returned by Apply after Run has ended.
var ErrStopped = errors.New("the data plane has stopped")

// Plane is the data plane of one process. Its methods are safe for concurrent use.
type Plane struct {
	log      *slog.Logger
	limits   Limits
	metrics  *metrics.Metrics
	traffic  *metrics.Traffic
	access   *accesslog.Log
	recorder *flow.Recorder
	outbox   *tracing.Outbox
	meter    *meter.Meter
	session  string // names this process in samples
	dialer   *dial.Dialer
	networks networks
	cgroups  sock.Cgroups
	identify func(proxy.Process, bool) (proxy.Process, error)
	want     func(context.Context, proxy.Want) error

	exitDialer *dial.Dialer // for egress, whose callers choose the names
	own        egress.Own

	snapshot    atomic.Pointer[snapshot]
	appliedAt   atomic.Int64 // unix nanoseconds, 0 before the first plan
	connections set[*connection]
	dialed      set[*dialedConn] // to other proxies, those in pools included
	external    set[*dialedConn] // to hosts outside the mesh
	serverTLS   *tls.Config
	handshakes  *handshake.Limiter
	pipes       sock.Pipes
	pressure    pressure
	ingress     *ingressShared
	rateLimits  *rateLimits
	callouts    *metrics.Callouts
	filters     *filterchain.Set // mu guards it
	sweeps      atomic.Int64
	requests    sync.Pool
	tokens      jwt.Cache
	parents     parents
	datagrams   datagrams
	mirrors     set[*request]
	http2       http2.Counters

	meshGateway *peerrelay.Gateway
	relays      peerrelay.Caller

	// mu is held by Apply, Drain, and the start and end of Run; never on the path of a connection.
	mu        sync.Mutex
	listeners map[string]*listener
	spawn     func(*listener) // accepts from it; nil unless Run runs
	stopped   bool
	leaving   leavingCount
	draining  atomic.Bool // nothing new is accepted
	impatient atomic.Bool // connections that wait for a request are closed
	crowded   atomic.Bool // a listener has nearly as many connections as it may
	ended     atomic.Bool // connections that were accepted are not served any more
	accepting sync.WaitGroup
	serving   sync.WaitGroup // the connections that were accepted
	accepted  atomic.Int64   // how many of them are not over
	tasks     sync.WaitGroup
}

// Applied is what a plan did.
type Applied struct {
	// Closed is how many live connections and streams it cut.
	Closed int
	// Open is how many connections are open.
	Open int
}

// New returns a Plane without a plan: it listens nowhere and lets nothing in. A Registerer serves one Plane only.
func New(cfg Config) *Plane {
	p := &Plane{
		log: cfg.Log, limits: cfg.Limits.withDefaults(), access: accesslog.New(cfg.Log, cfg.Registerer), recorder: flow.NewRecorder(),
		session: rand.Text(), listeners: map[string]*listener{}, identify: cfg.Identify, want: cfg.Want,
	}
	p.meter = meter.New(p.session, cfg.StateDir, time.Now())
	p.dialer = &dial.Dialer{Log: p.log, Timeout: p.limits.ConnectTimeout}
	p.exitDialer = &dial.Dialer{Log: slog.New(slog.DiscardHandler), Timeout: dial.HostTimeout, Unchecked: true}
	p.meshGateway = peerrelay.New(p.log, cfg.Registerer, p.dialer)
	p.handshakes = handshake.NewLimiter(p.limits.Handshakes)
	p.metrics = metrics.New(cfg.Registerer, p.planAge)
	p.traffic = metrics.NewTraffic(cfg.Registerer)
	p.datagrams.Datagrams = metrics.NewDatagrams(cfg.Registerer)
	p.outbox = newOutbox(cfg)
	p.ingress = newIngressShared(cfg, p.limits)
	p.rateLimits = newRateLimits(cfg.Registerer, p.metrics)
	p.callouts = metrics.NewCallouts(cfg.Registerer)
	p.filters = filterchain.NewSet(cfg.Filters, p.log, cfg.Registerer)
	newLimitMetrics(cfg.Registerer, &p.http2)
	cfg.Registerer.MustRegister(newEjectedCollector(p.current), newLimitCollector(p.current))
	p.snapshot.Store(p.newSnapshot(proxy.Config{}, nil))
	p.serverTLS = ca.ServerConfig(ca.ServerOptions{
		Leaf:   p.inboundCertificate,
		Bundle: p.bundle,
		// The intentions decide who may call what, after the connection is in the table.
		Accept: ca.AcceptAny,
		ALPN:   []string{alpnHTTP2, alpnHTTP1, alpnReceipt, alpnTCP, alpnUDP}, // in the order of our preference
	})
	// Short records at first would cost a system call for each 1,208 bytes.
	p.serverTLS.DynamicRecordSizingDisabled = true
	return p
}

// ReopenAccessLog opens the file of the access log again before the next line. See accesslog.Log.Reopen.
func (p *Plane) ReopenAccessLog() { p.access.Reopen() }

func (p *Plane) current() *snapshot { return p.snapshot.Load() }

func (p *Plane) bundle() ca.Bundle { return p.current().config.Bundle }

// inboundCertificate returns the certificate for a handshake on a mesh listener.
func (p *Plane) inboundCertificate(serverName string) (*tls.Certificate, error) {
	s := p.current()
	in := s.inbounds[serverName]
	if in == nil {
		return nil, errUnknownName
	}
	return s.certificate(in.Service)
}

func (p *Plane) planAge() float64 {
	at := p.appliedAt.Load()
	if at == 0 {
		return 0
	}
	return time.Since(time.Unix(0, at)).Seconds()
}

// Apply puts a whole plan in force, or returns an error and changes nothing. keys are all identities that the process can prove.
// sockets are the listening sockets, by listener name, which Apply duplicates. When it returns, the plan decides about new connections
// and requests, and live ones that it denies are cut. A listener without a socket waits for one. A listener that the plan lost is
// closed; its connections go on unless they are denied.
func (p *Plane) Apply(ctx context.Context, plan proxy.Config, keys []*ca.Leaf, sockets map[string]*os.File) (Applied, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.stopped {
		return Applied{}, ErrStopped
	}
	before := p.current()
	next, err := p.compile(plan, keys, before) //nolint:contextcheck // new servers outlive the call
	if err != nil {
		return Applied{}, err
	}
	now := time.Now()
	p.appliedAt.Store(now.UnixNano())
	p.access.SetTarget(plan.AccessLog)
	p.outbox.Switch(plan.Tracing != nil)
	p.metrics.PlanApplied(plan.TrustDomain, plan.Position.Revision, now, next.leaves)
	p.networks.update(plan.Inbounds, sockets)
	p.meshGateway.Apply(plan, next.certificate, next.limits.Connections)
	closed := p.replace(ctx, now, before, next)
	p.listen(ctx, plan.Listeners, sockets)
	open := p.connections.len()
	level := slog.LevelDebug
	if closed > 0 {
		level = slog.LevelInfo
	}
	p.log.LogAttrs(ctx, level, "plan applied", slog.String("position", plan.Position.String()),
		slog.Int("closed", closed), slog.Int("open", open))
	return Applied{Closed: closed, Open: open}, nil
}

// replace puts a snapshot in force, and returns how many connections and streams that cut. p.mu is held.
func (p *Plane) replace(ctx context.Context, now time.Time, before, next *snapshot) int {
	p.rateLimits.attach(next)
	p.attachFilters(next) //nolint:contextcheck // a filter outlives the plan that starts it
	p.snapshot.Store(next)
	close(before.replaced)
	closed := p.review(ctx, now, next, !before.config.Bundle.SameRoots(next.config.Bundle))
	before.retire(next)
	return closed
}

// Run serves the plans of Apply, whether they come before or after. It blocks until ctx ends. Then it closes what is left, waits for
// its goroutines, and returns nil. Call it once.
func (p *Plane) Run(ctx context.Context) error {
	p.mu.Lock()
	p.spawn = func(l *listener) { p.accepting.Go(func() { p.accept(ctx, l) }) }
	for _, l := range p.listeners {
		p.spawn(l)
	}
	p.mu.Unlock()

	stopLog := p.access.Start()
	defer stopLog() // after the last connection
	defer p.startOutbox(ctx)()
	p.tasks.Go(func() { p.meshGateway.Run(ctx) })
	ticker := time.NewTicker(sweepInterval)
	defer ticker.Stop()
	for ctx.Err() == nil {
		select {
		case <-ctx.Done():
		case now := <-ticker.C:
			p.sweep(ctx, now)
			p.tickMeter()
			p.pipes.Trim()
		}
	}
	p.mu.Lock()
	p.stopped, p.spawn = true, nil
	p.draining.Store(true)
	p.ended.Store(true)
	p.closeListeners()
	p.filters.Commit() // of no plan
	p.mu.Unlock()
	p.abortAll(ctx)
	p.closeDialed()
	p.accepting.Wait()
	p.serving.Wait()
	for _, r := range p.mirrors.all() {
		r.Cancel(l7.Draining)
	}
	p.tasks.Wait()
	p.pipes.Trim()
	p.closeMeter(ctx)
	p.dialer.Wait()
	p.exitDialer.Wait()
	p.networks.update(nil, nil)
	p.current().retire(&snapshot{})
	p.closeDialed()
	return nil
}

func (p *Plane) closeDialed() {
	for _, d := range slices.Concat(p.dialed.all(), p.external.all()) {
		reset(d)
	}
}

// abortAll cuts all connections because the process stops, and returns how many.
func (p *Plane) abortAll(ctx context.Context) (cut int) {
	for _, c := range p.connections.all() {
		if c.abort(ctx, ReasonDraining) {
			cut++
		}
	}
	return cut
}

// sweep does what no plan announces. It waits for Apply: a sweep between the change of plan and its review would take connections away
// from the number that Apply returns.
func (p *Plane) sweep(ctx context.Context, now time.Time) {
	p.mu.Lock()
	defer p.mu.Unlock()
	s := p.current()
	p.review(ctx, now, s, false)
	p.warnOfLimits(ctx, now)
	s.renewNamed(now)
	crowded := false
	for _, l := range p.listeners {
		crowded = crowded || l.open.Load()*5 >= int64(s.limits.Connections)*4
	}
	p.crowded.Store(crowded) // slow clients get less time then
	if p.sweeps.Add(1)%lostEvery == 0 {
		p.cutLost(ctx)
	}
	if !s.stale(now) {
		return
	}
	// Replace the pools whose peers' certificates end soon, under the same plan.
	next, err := p.compile(s.config, slices.Collect(maps.Values(s.leaves)), s) //nolint:contextcheck // as in Apply
	if err != nil {
		p.log.LogAttrs(ctx, slog.LevelError, "connections could not be renewed", slog.Any("error", err))
		return
	}
	p.replace(ctx, now, s, next)
}

// cutLost resets connections whose peer has gone while data was on its way to it.
func (p *Plane) cutLost(ctx context.Context) {
	for _, c := range p.connections.all() {
		if c.lost() {
			c.abort(ctx, ReasonLost)
		}
	}
	for _, d := range slices.Concat(p.dialed.all(), p.external.all()) {
		if d.Unanswered() > lostAfter {
			reset(d)
		}
	}
}

// Drained is how a drain ended.
type Drained struct {
	// Begun is how many connections were open when it began, Cut how many were cut at its end.
	Begun, Cut int
}

// Drain stops accepting. It waits until every accepted connection is over or ctx ends, and then cuts the rest. HTTP connections end
// after the response in progress. One that waits for a request gets one more, and is closed if none comes before patient is done. Plans
// are enforced meanwhile. Afterwards, end the context of Run. Connections in the queue of a socket stay there as long as any process
// holds the socket.
func (p *Plane) Drain(ctx, patient context.Context) Drained {
	p.mu.Lock()
	p.draining.Store(true)
	p.closeListeners()
	p.mu.Unlock()
	p.accepting.Wait() // from here on, serving and accepted only get less
	for _, c := range p.connections.all() {
		c.retire()
	}
	out := Drained{Begun: p.Left()}
	gone := make(chan struct{})
	go func() {
		defer close(gone)
		p.meshGateway.Drain()
		p.serving.Wait()
	}()
	impatient := patient.Done()
	for waiting := true; waiting; {
		select {
		case <-gone:
			waiting = false
		case <-impatient:
			impatient = nil
			p.impatient.Store(true)
			for _, c := range p.connections.all() {
				c.drain()
			}
		case <-ctx.Done():
			waiting = false
			out.Cut = p.abortAll(ctx)
		}
	}
	p.metrics.Drained.Add(float64(max(out.Begun-out.Cut, 0)))
	if out.Cut > 0 {
		p.log.LogAttrs(ctx, slog.LevelWarn, "drain ended, connections were cut", slog.Int("cut", out.Cut))
	}
	return out
}

// Left returns how many accepted connections are not over.
func (p *Plane) Left() int { return int(p.accepted.Load()) }

// review checks every live connection under a snapshot, and returns how many connections and streams it cut.
func (p *Plane) review(ctx context.Context, now time.Time, s *snapshot, rootsChanged bool) int {
	cut := 0
	verdicts := verdicts{}
	for _, c := range p.connections.all() {
		reason, streams := c.review(now, s)
		cut += streams
		if reason == "" && (rootsChanged || len(s.config.Bundle.Revoked()) > 0) {
			reason = c.proof().review(now, s, rootsChanged, verdicts)
		}
		if reason != "" && c.abort(ctx, reason) {
			cut++
		}
	}
	p.reviewDialed(now, s, rootsChanged, verdicts)
	return cut
}

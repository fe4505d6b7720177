// Package telemetry collects and serves a host's traffic telemetry: the Prometheus endpoint, span
// export, traffic history, and live queries such as tap and top.
package telemetry

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"golang.org/x/sync/errgroup"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/telemetry/flowstore"
	"github.com/meshd/meshd/agent/telemetry/otlp"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/internal/observation"
	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/meshpb"
)

// Identity is the host's identity; see identity.Manager.
type Identity interface {
	TrustDomain() string
	Roots() ca.Bundle
	NodeCertificate() (*tls.Certificate, error)
	Client() (meshpb.MeshClient, <-chan struct{})
}

// Proxies are the proxies that are attached to the agent; see feed.Server.
type Proxies interface {
	Status() []feed.ProxyStatus
	Changed() <-chan struct{}
	Ask(context.Context, flow.Query, func(flow.Answer)) error
}

// Config configures a Service.
type Config struct {
	Log                 *slog.Logger
	Node, Zone, Version string
	// Started is when the agent's process started.
	Started time.Time
	// Address is the IP:PORT on which the host's metrics are served; empty disables them. ProxyMetrics is the proxy's metrics address.
	Address, ProxyMetrics string
	// Tracing is nil if spans aren't exported.
	Tracing *otlp.Config
	// Envoy is true if the proxy is Envoy, which can't be queried.
	Envoy bool
	// OptedIn announces to the servers that discovery is on.
	OptedIn bool
	// Collector provides the metrics about the agent's state.
	Collector prometheus.Collector
	// Flows stores the traffic history.
	Flows      *flowstore.Store
	Identity   Identity
	Proxies    Proxies
	OldProxies OldProxies
	Services   func() *source.Snapshot
	// Discovery returns the response to a flow.Direct query.
	Discovery func(context.Context) observation.Report
	// TestPaths runs this host's probes of a path test.
	TestPaths func(context.Context, observation.PathTest) observation.PathResults
	// FindUpstreams reports whether the local instances of a service can call another service.
	FindUpstreams func(observation.UpstreamTest) []observation.UpstreamResult
}

// Service is the telemetry of one host. It is safe for concurrent use.
type Service struct {
	cfg      Config
	exporter *otlp.Exporter // nil if tracing is off
	pulled   atomic.Bool    // counts have been pulled from the proxies at least once

	registry *prometheus.Registry
	client   *http.Client
	turns    chan struct{} // allows two concurrent scrapes: responses are large, but an HA pair of Prometheus servers shouldn't have to queue
	scraped  atomic.Pointer[scrapeFailures]
}

// New returns a Service. Call Run to start it.
func New(cfg Config) (*Service, error) {
	svc := &Service{
		cfg: cfg, registry: prometheus.NewRegistry(), turns: make(chan struct{}, 2),
		client: metricsClient(scrapeTimeout, &http.Transport{Proxy: nil, MaxIdleConns: 1}),
	}
	if cfg.Tracing != nil {
		svc.exporter = otlp.New(*cfg.Tracing, otlp.Host{Node: cfg.Node, Zone: cfg.Zone, Version: cfg.Version}, cfg.Log)
	}
	own := prometheus.WrapRegistererWithPrefix("mesh_agent_", svc.registry)
	err := errors.Join(svc.Register(cfg.Collector), own.Register(collectors.NewGoCollector()),
		own.Register(collectors.NewProcessCollector(collectors.ProcessCollectorOpts{})))
	if err != nil {
		return nil, fmt.Errorf("register metrics: %w", err)
	}
	return svc, nil
}

// Register adds metrics to the host's endpoint.
func (svc *Service) Register(c prometheus.Collector) error { return svc.registry.Register(c) }

// Run serves metrics, records traffic and exports spans until ctx is done. Unlike
// AnswerQueries, it needs no identity.
func (svc *Service) Run(ctx context.Context) error {
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return svc.serveMetrics(ctx) })
	g.Go(func() error { return svc.collectCounts(ctx) })
	g.Go(func() error { return svc.saveCounts(ctx) })
	if svc.exporter != nil {
		g.Go(func() error { return svc.exporter.Run(ctx) })
	}
	return g.Wait()
}

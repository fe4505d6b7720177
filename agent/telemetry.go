package agent

import (
	"context"
	"net/netip"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/meshd/meshd/agent/telemetry/otlp"
	"github.com/meshd/meshd/agent/telemetry/scrape"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/tracing"
)

// scrapeShown is how long a failed scrape of an application is a problem if no other follows.
const scrapeShown = 5 * time.Minute

// scrapeFailures are those of the last scrape, and of the one before it, too: an application that starts or stops fails once.
type scrapeFailures struct {
	at      time.Time
	last    map[scrape.Target]error
	lasting map[scrape.Target]error
}

// newExporter returns nil if tracing is off.
func (h *host) newExporter() *otlp.Exporter {
	if h.cfg.Tracing == nil {
		return nil
	}
	return otlp.New(*h.cfg.Tracing, otlp.Host{Node: h.cfg.NodeName, Zone: h.cfg.Zone, Version: h.cfg.Version}, h.log)
}

// takeSpans also gets the last ones after tracing was turned off.
func (h *host) takeSpans(b *tracing.Batch) tracing.Receipt {
	if h.exporter == nil {
		return tracing.Receipt{Pause: true}
	}
	return h.exporter.Take(b)
}

// scrapeTargets returns the instances that have metrics of their own.
func (h *host) scrapeTargets() (all []scrape.Target) {
	for _, s := range h.services.Snapshot().Services {
		if s.Definition.Metrics == nil {
			continue
		}
		d := s.Definition.WithDefaults()
		address, _ := netip.ParseAddr(d.Address) // the definition is valid
		all = append(all, scrape.Target{
			Service: d.Ref().String(), Instance: d.ID, Network: s.Network, Address: netip.AddrPortFrom(address, d.Metrics.Port), Path: d.Metrics.Path,
			HTTP2: slices.ContainsFunc(d.Ports, func(p catalog.DefinitionPort) bool {
				return p.Port == d.Metrics.Port && (p.Protocol == catalog.ProtocolHTTP2 || p.Protocol == catalog.ProtocolGRPC)
			}),
		})
	}
	return all
}

// addApplications adds what the applications have answered to all, and how that went to own.
func (h *host) addApplications(ctx context.Context, all *scrape.Exposition, own promauto.Factory, results []scrape.Result) {
	success := own.NewGaugeVec(prometheus.GaugeOpts{
		Name: "mesh_agent_app_scrape_success", Help: "1 if the metrics of an application are part of this answer.",
	}, []string{"service", "instance"})
	now := &scrapeFailures{at: time.Now(), last: map[scrape.Target]error{}, lasting: map[scrape.Target]error{}}
	before := h.scraped.Load()
	// If the room runs out, it does so for the largest.
	slices.SortStableFunc(results, func(a, b scrape.Result) int { return len(a.Text) - len(b.Text) })
	for _, r := range results {
		if r.Err == nil {
			r.Err = all.Add(r.Text, &r.Target)
		}
		if gauge := success.WithLabelValues(r.Service, r.Instance); r.Err == nil {
			gauge.Set(1)
		} else if now.last[r.Target] = r.Err; before != nil && before.last[r.Target] != nil {
			now.lasting[r.Target] = r.Err
		}
	}
	if ctx.Err() == nil && len(results) > 0 { // a client that gives up is no fault of theirs
		h.scraped.Store(now)
	}
}

// addExport adds the metrics of the exporter to those of one answer.
func (h *host) addExport(own promauto.Factory) {
	if h.exporter == nil {
		return
	}
	s := h.exporter.Status()
	counter := func(name, help string, value uint64) {
		own.NewCounter(prometheus.CounterOpts{Name: name, Help: help}).Add(float64(value))
	}
	counter("mesh_agent_spans_exported_total", "Spans that the collector has accepted.", s.Exported)
	counter("mesh_agent_spans_dropped_total", "Spans that the proxy or the agent has dropped, or the collector has rejected.", s.Dropped)
	counter("mesh_agent_otlp_failures_total", "Exports of spans or metrics that failed.", s.Failures)
	own.NewGauge(prometheus.GaugeOpts{Name: "mesh_agent_spans_queued", Help: "Spans that wait for the collector."}).Set(float64(s.Queued))
}

// addTelemetry adds the spans and metrics that are lost. Traffic doesn't suffer from that, so they are warnings.
func (h *host) addTelemetry(all *problemList) {
	if h.exporter != nil {
		for _, text := range h.exporter.Status().Problems {
			all.add(catalog.ProblemTelemetry, catalog.SeverityWarning, "", "%s", text)
		}
	}
	if failures := h.scraped.Load(); failures != nil && len(failures.lasting) > 0 && time.Since(failures.at) < scrapeShown {
		for _, t := range h.scrapeTargets() {
			if err := failures.lasting[t]; err != nil {
				all.add(catalog.ProblemTelemetry, catalog.SeverityWarning, t.Service,
					"the metrics of instance %s can't be read at %s: %v → check the application, and the port and path of its metrics", t.Instance, t.URL(), err)
			}
		}
	}
}

package telemetry

import (
	"context"
	"fmt"
	"net/netip"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/meshd/meshd/agent/telemetry/scrape"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/tracing"
)

// scrapeReportWindow is how long a failed application scrape is reported as a problem if there is no later scrape.
const scrapeReportWindow = 5 * time.Minute

// scrapeFailures records the targets that failed the last scrape, and which of them also failed the one before. A single failure is
// normal when an application starts or stops.
type scrapeFailures struct {
	at      time.Time
	last    map[scrape.Target]error
	lasting map[scrape.Target]error
}

// TakeSpans queues spans for export. A proxy may still send some after tracing was turned off.
func (svc *Service) TakeSpans(b *tracing.Batch) tracing.Receipt {
	if svc.exporter == nil {
		return tracing.Receipt{Pause: true}
	}
	return svc.exporter.Take(b)
}

// scrapeTargets returns the instances that expose application metrics.
func (svc *Service) scrapeTargets() (all []scrape.Target) {
	for _, s := range svc.cfg.Services().Services {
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

// addApplications adds the applications' metrics to all, and the outcome of each scrape to own.
func (svc *Service) addApplications(ctx context.Context, all *scrape.Exposition, own promauto.Factory, results []scrape.Result) {
	success := own.NewGaugeVec(prometheus.GaugeOpts{
		Name: "mesh_agent_app_scrape_success", Help: "1 if an application's metrics are included in this scrape.",
	}, []string{"service", "instance"})
	now := &scrapeFailures{at: time.Now(), last: map[scrape.Target]error{}, lasting: map[scrape.Target]error{}}
	before := svc.scraped.Load()
	// Add the smallest first, so that the size limit excludes the largest.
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
	if ctx.Err() == nil && len(results) > 0 { // a canceled request is not the applications' fault
		svc.scraped.Store(now)
	}
}

// addExport adds the exporter's metrics to a single scrape response.
func (svc *Service) addExport(own promauto.Factory) {
	if svc.exporter == nil {
		return
	}
	s := svc.exporter.Status()
	counter := func(name, help string, value uint64) {
		own.NewCounter(prometheus.CounterOpts{Name: name, Help: help}).Add(float64(value))
	}
	counter("mesh_agent_spans_exported_total", "Number of spans accepted by the collector.", s.Exported)
	counter("mesh_agent_spans_dropped_total", "Number of spans dropped by the proxy or the agent, or rejected by the collector.", s.Dropped)
	counter("mesh_agent_otlp_failures_total", "Number of failed span or metric exports.", s.Failures)
	own.NewGauge(prometheus.GaugeOpts{Name: "mesh_agent_spans_queued", Help: "Number of spans waiting to be sent to the collector."}).Set(float64(s.Queued))
}

// Problems reports lost spans and metrics. These are warnings, because traffic is not affected.
func (svc *Service) Problems() (all []catalog.Problem) {
	warn := func(kind catalog.ProblemKind, service, subject, text string) {
		all = append(all, catalog.Problem{
			Code: catalog.ProblemTelemetry, Kind: kind, Subject: subject, Severity: catalog.SeverityWarning, Service: service, Text: text,
		})
	}
	if svc.exporter != nil {
		for _, text := range svc.exporter.Status().Problems {
			warn("export-failed", "", "", text)
		}
	}
	if failures := svc.scraped.Load(); failures != nil && len(failures.lasting) > 0 && time.Since(failures.at) < scrapeReportWindow {
		for _, t := range svc.scrapeTargets() {
			if err := failures.lasting[t]; err != nil {
				warn("scrape-failed", t.Service, t.Instance, fmt.Sprintf(
					"cannot scrape metrics from instance %s at %s: %v → check the application and its metrics port and path", t.Instance, t.URL(), err))
			}
		}
	}
	return all
}

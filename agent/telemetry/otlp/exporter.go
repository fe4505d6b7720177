package otlp

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/proxy/tracing"
)

const (
	// maxQueued limits the spans queued for the collector. Further spans wait in the proxy, which then stops recording.
	maxQueued = 8192
	// maxExport bounds the items of one export, so that it stays below the 4 MiB that gRPC accepts by default.
	maxExport = 512
	// minBackoff and maxBackoff bound the delay after a failure; maxWait caps a delay requested by the collector.
	minBackoff = 500 * time.Millisecond
	maxBackoff = 10 * time.Second
	maxWait    = time.Minute
	// maxRetryTime is how long the same spans are retried, since they may be causing the failure.
	maxRetryTime = 5 * time.Minute
	// flushTimeout is how long the agent waits for the collector at shutdown.
	flushTimeout = 2 * time.Second
	// dropReportWindow is how long dropped spans are reported as a problem.
	dropReportWindow = time.Minute
)

// Host describes the host that the agent runs on.
type Host struct{ Node, Zone, Version string }

// Status reports an Exporter's counters and problems.
type Status struct {
	// Exported, Dropped and Queued count spans. Dropped includes spans dropped by the proxies.
	Exported, Dropped uint64
	Queued            int
	// Failures counts failed exports of either signal.
	Failures uint64
	// Problems are human-readable messages. Each is stable for as long as its cause is.
	Problems []string
}

// outage is a run of consecutive failures of one signal.
type outage struct {
	cause       string
	remedy      string    // as in failure
	told        time.Time // when cause was set
	first, last time.Time
}

// Exporter sends spans and metrics to a collector. It is safe for concurrent use, and only Run blocks.
type Exporter struct {
	cfg  Config
	host Host
	log  *slog.Logger
	wake chan struct{}

	mu         sync.Mutex
	queue      []*tracing.Span // starts with the spans being sent
	histograms histograms
	counts     Status
	outages    map[signal]outage
	lostAt     time.Time
	lostWhy    string
}

// New returns an exporter for a valid Config.
func New(cfg Config, host Host, log *slog.Logger) *Exporter {
	host.Version = cmp.Or(host.Version, "devel")
	return &Exporter{cfg: cfg, host: host, log: log, wake: make(chan struct{}, 1), histograms: histograms{}, outages: map[signal]outage{}}
}

// Take accepts a batch from a proxy.
func (e *Exporter) Take(b *tracing.Batch) (receipt tracing.Receipt) {
	e.mu.Lock()
	defer e.mu.Unlock()
	now := time.Now()
	e.recordDropped(b.Dropped, "they are produced faster than the collector accepts them, or the collector or agent was down → lower tracing.sample if this persists")
	for i := range b.Durations {
		e.histograms.add(&b.Durations[i], now)
	}
	// A pause expires once nothing is left to retry, because only new spans can show that the collector has recovered.
	out := e.outages[traces()]
	receipt.Pause = out.last.Sub(out.first) >= tracing.Patience && (len(e.queue) > 0 || now.Sub(out.last) < tracing.Patience)
	if receipt.Full = len(e.queue)+len(b.Spans) > maxQueued; receipt.Full {
		return receipt
	}
	for _, s := range b.Spans {
		if s != nil {
			e.queue = append(e.queue, s)
			e.histograms.setExemplar(s)
		}
	}
	select {
	case e.wake <- struct{}{}:
	default:
	}
	return receipt
}

// recordDropped records n dropped spans. e.mu must be held.
func (e *Exporter) recordDropped(n uint64, why string) {
	if n > 0 {
		e.counts.Dropped += n
		if time.Since(e.lostAt) > dropReportWindow {
			e.lostWhy = why
		}
		e.lostAt = time.Now()
	}
}

// Status returns the current counters and problems.
func (e *Exporter) Status() Status {
	e.mu.Lock()
	defer e.mu.Unlock()
	s := e.counts
	s.Queued = len(e.queue)
	base, protocol := e.cfg.endpoint()
	for _, of := range []signal{traces(), metrics()} {
		if out, ok := e.outages[of]; ok && time.Since(out.last) < maxRetryTime+e.interval() {
			remedy := cmp.Or(out.remedy, "check the collector and the tracing block in agent.hcl")
			s.Problems = append(s.Problems, fmt.Sprintf("cannot export %s to %s://%s over %s: %.220s → %s",
				of.name, base.Scheme, base.Host, protocol, out.cause, remedy))
			break // the other signal most likely has the same cause
		}
	}
	if time.Since(e.lostAt) < dropReportWindow {
		s.Problems = append(s.Problems, "spans are being dropped: "+e.lostWhy)
	}
	return s
}

func (e *Exporter) interval() time.Duration {
	return cmp.Or(e.cfg.MetricsInterval.Std(), defaultInterval)
}

// recordResult records the result of an export.
func (e *Exporter) recordResult(ctx context.Context, of signal, failed *failure) {
	e.mu.Lock()
	defer e.mu.Unlock()
	out, was := e.outages[of]
	if failed == nil {
		if delete(e.outages, of); was {
			e.log.InfoContext(ctx, "the collector is accepting exports again", slog.String("of", of.name))
		}
		return
	}
	e.counts.Failures++
	// A cause that changed on every attempt would never last long enough to be reported.
	if out.last = time.Now(); out.cause != failed.cause && out.last.Sub(out.told) > maxBackoff {
		out.remedy = failed.remedy
		out.cause, out.told, out.first = failed.cause, out.last, cmp.Or(out.first, out.last)
		e.log.WarnContext(ctx, "export to the collector failed; traffic is not affected", slog.String("of", of.name), slog.String("cause", out.cause))
	}
	e.outages[of] = out
}

// Run exports until ctx is done, then flushes the remaining data. It always returns nil.
func (e *Exporter) Run(ctx context.Context) error {
	lasting, cancel := context.WithCancel(context.WithoutCancel(ctx))
	defer cancel()
	defer context.AfterFunc(ctx, func() { time.AfterFunc(flushTimeout, cancel) })()
	var both sync.WaitGroup
	both.Go(func() { e.exportSpans(lasting, ctx.Done()) })
	both.Go(func() { e.exportMetrics(lasting, ctx.Done()) })
	both.Wait()
	if left := e.Status().Queued; left > 0 {
		e.log.WarnContext(ctx, "dropping spans that were not exported before shutdown", slog.Int("spans", left))
	}
	return nil
}

func (e *Exporter) newClient(of signal) *client {
	return &client{signal: of, cfg: &e.cfg, userAgent: "meshd/" + e.host.Version}
}

func (e *Exporter) exportSpans(ctx context.Context, stop <-chan struct{}) {
	c := e.newClient(traces())
	defer c.close()
	var since time.Time // when the head of the queue was first attempted
	backoff := retry.Backoff{Min: minBackoff, Max: maxBackoff, Jitter: retry.EqualJitter}
	for ending := false; ; {
		e.mu.Lock()
		batch := slices.Clone(e.queue[:min(len(e.queue), maxExport)])
		e.mu.Unlock()
		wake, pause := e.wake, (<-chan time.Time)(nil)
		if len(batch) > 0 {
			since = cmp.Or(since, time.Now())
			rejected, failed := c.export(ctx, e.tracesData(batch))
			if e.recordResult(ctx, c.signal, failed); failed == nil {
				e.settle(len(batch), rejected)
				backoff.Reset()
				since = time.Time{}
				continue
			}
			if failed.final || time.Since(since) > maxRetryTime {
				e.settle(len(batch), uint64(len(batch)))
				since = time.Time{}
			}
			wake, pause = nil, time.After(max(backoff.Next(), min(failed.wait, maxWait)))
		}
		if ending {
			return
		}
		select {
		case <-stop:
			ending = true
		case <-wake:
		case <-pause:
		}
	}
}

// settle removes the first n spans from the queue. It counts lost of them as dropped, and the rest as exported.
func (e *Exporter) settle(n int, lost uint64) {
	e.mu.Lock()
	defer e.mu.Unlock()
	all := uint64(n) //nolint:gosec // a length
	e.counts.Exported += all - min(lost, all)
	e.recordDropped(min(lost, all), "the collector did not accept them → check its log")
	e.queue = slices.Delete(e.queue, 0, n)
}

// exportMetrics exports periodically and never retries: the histograms are cumulative, so the next export catches up.
func (e *Exporter) exportMetrics(ctx context.Context, stop <-chan struct{}) {
	c := e.newClient(metrics())
	defer c.close()
	for ending, told := false, false; !ending; {
		select {
		case <-stop:
			ending = true
		case <-time.After(e.interval()):
		}
		e.mu.Lock()
		now := time.Now()
		all := e.histograms.read(now)
		e.mu.Unlock()
		for some := range slices.Chunk(all, maxExport) {
			rejected, failed := c.export(ctx, e.metricsData(some, now))
			if failed != nil && failed.unknown && e.cfg.Metrics == nil { // such as Jaeger or Tempo
				if e.recordResult(ctx, c.signal, nil); !told {
					e.log.InfoContext(ctx, "the collector does not accept metrics; set tracing.metrics = false to stop computing them")
				}
				told = true
				break
			}
			if rejected > 0 {
				e.recordResult(ctx, c.signal, &failure{cause: "the collector rejected part of the batch"})
			} else if e.recordResult(ctx, c.signal, failed); failed != nil {
				break
			}
		}
	}
}

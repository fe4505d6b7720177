package main

import (
	"fmt"
	"math"
	"sync/atomic"

	"github.com/meshd/meshd/agent/telemetry/otlp"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/tracing"
)

// tracedName is mesh-proxy with tracing.
const tracedName = "traced"

// tracedPlan has the default settings: spans for 1% of requests, and OpenTelemetry metrics for all of them.
func tracedPlan() *proxy.Tracing { return new(otlp.Config).Plan() }

func addTracing(plan *proxy.Config) { plan.Tracing = tracedPlan() }

// spanCount is what a pair of proxies has handed over.
type spanCount struct{ sampled, requests, dropped atomic.Uint64 }

func (c *spanCount) take(b *tracing.Batch) tracing.Receipt {
	c.dropped.Add(b.Dropped)
	for _, s := range b.Spans {
		if !s.Unsampled {
			c.sampled.Add(1)
		}
	}
	for _, d := range b.Durations {
		for _, n := range d.Counts {
			c.requests.Add(n)
		}
	}
	return tracing.Receipt{}
}

// check proves that proxies which have ended did the work. Spans come in pairs, and their number may be off by six standard deviations.
func (c *spanCount) check() error {
	want := tracedPlan().Sample * float64(c.requests.Load())
	if want == 0 || c.dropped.Load() > 0 || math.Abs(float64(c.sampled.Load())-want) > 6*math.Sqrt(2*want)+6 {
		return fmt.Errorf("%s has handed over %d spans for %d requests, and dropped %d", tracedName, c.sampled.Load(), c.requests.Load(), c.dropped.Load())
	}
	return nil
}

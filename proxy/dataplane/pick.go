package dataplane

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/proxy/balance"
	"github.com/meshd/meshd/proxy/metrics"
)

func (p *Plane) failed(ctx context.Context, e *endpoint, err error) {
	p.changed(ctx, e, e.state.ConnectFailed(time.Now(), 0, causeOf(err), balance.Ejection{}))
}

func (p *Plane) succeeded(ctx context.Context, e *endpoint) {
	p.changed(ctx, e, e.state.Connected(time.Now(), true))
}

func (p *Plane) pick(r *upstreamRoute, tried []int) (*endpoint, int) {
	i := r.picker.Pick(tried)
	if i < 0 {
		return nil, i
	}
	e := r.endpoints[i]
	e.state.Begin()
	if e.state.Ejected() && allEjected(r.endpoints) {
		p.metrics.Panics.WithLabelValues(r.endpoints[0].labels()...).Inc()
	}
	return e, i
}

func take(n *atomic.Int64, limit int) bool {
	if n.Add(1) > int64(limit) {
		n.Add(-1)
		return false
	}
	return true
}

func (p *Plane) overflow(route *upstreamRoute, limit string) {
	p.metrics.Overflows.WithLabelValues(metrics.ServiceLabel(route.source), route.destination.String(), route.cluster.Port, limit).Inc()
}

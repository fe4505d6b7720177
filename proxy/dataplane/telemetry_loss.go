package dataplane

import "github.com/meshd/meshd/proxy"

// dataLost reports an outbound TCP session that won't be delivered, although its client has sent data and closed.
func (t *telemetry) dataLost(c *connection, reason Reason) {
	t.reportLoss(proxy.Loss{Source: c.source, Destination: c.target, Reason: string(reason), Count: 1})
}

// queueLost reports connections that were dropped from a listener's queue. Only an upstream's listener says where they were going.
func (t *telemetry) queueLost(l *listener, reason Reason, count int) {
	loss := proxy.Loss{Source: *l.source.Load(), Listener: l.name, Reason: string(reason), Count: count}
	if route := t.plan.current().upstreams[l.name]; route != nil {
		loss.Listener, loss.Destination = "", route.cluster.Service
	}

	t.reportLoss(loss)
}

func (t *telemetry) reportLoss(loss proxy.Loss) {
	if loss.Count == 0 {
		return
	}

	t.metrics.Lost.WithLabelValues(t.metrics.SourceLabel(loss.Source), t.metrics.SourceLabel(loss.Destination), loss.Reason).Add(float64(loss.Count))

	if peer := t.plan.current().config.Peer(loss.Destination.TrustDomain); peer != nil {
		loss.Peer = peer.Name
	}

	if t.lost != nil {
		t.lost(loss)
	}
}

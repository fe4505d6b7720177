package dataplane

import "github.com/meshd/meshd/proxy"

// dataLost reports an outbound TCP session that won't be delivered, although its client has sent data and closed.
func (t *telemetry) dataLost(c *connection, reason Reason) {
	t.metrics.Lost.WithLabelValues(t.metrics.SourceLabel(c.source), t.metrics.SourceLabel(c.target), string(reason)).Inc()
	t.reportLoss(proxy.Loss{Source: c.source, Destination: c.target, Reason: string(reason), Count: 1})
}

func (t *telemetry) reportLoss(loss proxy.Loss) {
	if t.lost != nil && loss.Count > 0 {
		t.lost(loss)
	}
}

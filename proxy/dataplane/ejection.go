package dataplane

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/proxy/balance"
	"github.com/meshd/meshd/proxy/metrics"
	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/proxy/tlsrecord"
)

// maxDials bounds the connections to one endpoint that are being made. More of them at a time would need as much CPU time on both
// hosts, and with a round trip of 100 ms it still allows 600 a second.
const maxDials = 128

// dialEndpoint connects to an endpoint to speak the protocol alpn, and notes whether that worked.
func (p *Plane) dialEndpoint(ctx context.Context, e *endpoint, alpn string) (*tlsrecord.Conn, error) {
	// A cluster that the plan lost has no limit any more: its last requests end.
	b := p.current().breakers[balance.Key{Generation: e.key.Generation, Cluster: e.key.Cluster}]
	if b.load != nil {
		if !b.take(&b.pending, b.limits.Pending, capPending) {
			return nil, errOverflow
		}
		defer b.pending.Add(-1)
	}
	// If more handshakes ran than there is time for, all would time out together and start again.
	select {
	case e.dials <- struct{}{}:
		defer func() { <-e.dials }()
	case <-ctx.Done():
		return nil, fmt.Errorf("%w: %d connections to %s are being made: %w", errOverflow, cap(e.dials), e.key.address, ctx.Err())
	}
	began := time.Now()
	conn, err := p.dialMesh(ctx, e, alpn)
	if err != nil {
		if !isOurFault(err) {
			p.changed(ctx, e, e.state.ConnectFailed(time.Now(), time.Since(began), causeOf(err), b.ejection))
		}
		return nil, err
	}
	p.changed(ctx, e, e.state.Connected(time.Now(), alpn == alpnTCP || alpn == alpnReceipt || alpn == alpnUDP))
	return conn, nil
}

// isOurFault reports whether connecting failed because of this host, or because the caller gave up, and not because of the endpoint.
func isOurFault(err error) bool {
	return errors.Is(err, context.Canceled) || errors.Is(err, ca.ErrNoLeaf) || errors.Is(err, errOverflow) || sock.Exhausted(err)
}

// causeOf returns the text of an error without ports, which differ each time.
func causeOf(err error) string {
	if op, ok := errors.AsType[*net.OpError](err); ok {
		return op.Err.Error()
	}
	return err.Error()
}

// changed logs and counts that an endpoint was ejected or is back, if it was.
func (p *Plane) changed(ctx context.Context, e *endpoint, change balance.Change) {
	if change == (balance.Change{}) {
		return
	}
	log := p.log.With(slog.String("cluster", e.key.Cluster), slog.String("node", e.key.Node), slog.String("instance", e.key.Instance))
	if change.Returned {
		log.LogAttrs(ctx, slog.LevelInfo, "endpoint is back")
		return
	}
	reason, cause := e.state.Cause()
	p.countEjection(e, string(reason))
	p.metrics.Ejections.WithLabelValues(e.labels()...).Inc()
	log.LogAttrs(ctx, slog.LevelWarn, "endpoint ejected", slog.Duration("backoff", change.Backoff), slog.String("reason", string(reason)),
		slog.String("error", cause))
	var all []*endpoint
	for _, other := range p.current().endpoints {
		if other.key.Cluster == e.key.Cluster && other.key.source == e.key.source {
			all = append(all, other)
		}
	}
	if allEjected(all) {
		p.log.LogAttrs(ctx, slog.LevelWarn, "every endpoint is ejected: all are used again, in hope",
			slog.String("cluster", e.key.Cluster), slog.Int("endpoints", len(all)))
	}
}

func allEjected(endpoints []*endpoint) bool {
	return len(endpoints) > 0 && !slices.ContainsFunc(endpoints, func(e *endpoint) bool { return !e.state.Ejected() })
}

// labels are the values of source, destination and port.
func (e *endpoint) labels() []string {
	return []string{metrics.ServiceLabel(e.key.source), metrics.LabelIn(e.key.source.TrustDomain, e.key.service), e.port}
}

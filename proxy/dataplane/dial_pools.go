package dataplane

import (
	"context"
	"net"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/http2"
	"github.com/meshd/meshd/proxy/internal/liveness"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/multiplex"
)

// pools are the connections to one endpoint or application, by version of HTTP. A pool that its protocol never needs is nil.
type pools struct {
	http1 *l7.Pool
	http2 *http2.Pool
}

// newPools creates the pools that a protocol needs. timeout applies to dial. If upgrade is set, HTTP/1 requests are sent over HTTP/2.
// shared may be nil.
func newPools(counters *http2.Counters, limits Limits, protocol catalog.Protocol, upgrade bool, timeout time.Duration, shared *multiplex.Group,
	dial func(context.Context, httpVersion) (net.Conn, error),
) (ps pools) {
	protocol = protocol.OrAuto()
	config := func(v httpVersion) l7.PoolConfig {
		return l7.PoolConfig{
			Dial:           func(ctx context.Context) (net.Conn, error) { return dial(ctx, v) },
			ConnectTimeout: timeout, AnswerTimeout: limits.ResponseTimeout, StreamIdle: limits.StreamIdle, Limits: limits.Head,
		}
	}
	if protocol == catalog.ProtocolHTTP || protocol == catalog.ProtocolAuto {
		cfg := config(v1)
		cfg.Shared = shared
		ps.http1 = l7.NewPool(cfg)
	}
	if protocol == catalog.ProtocolHTTP2 || protocol == catalog.ProtocolGRPC || protocol == catalog.ProtocolAuto || upgrade {
		ps.http2 = http2.NewPool(http2.PoolConfig{
			PoolConfig: config(v2), PingAfter: limits.PingAfter, HTTP2: limits.upstream(), HTTP1: upgrade, Counters: counters,
			PingTimeout: liveness.MinAckTimeout,
		})
	}
	return ps
}

// retire closes idle connections now, and the others when they become idle.
func (ps *pools) retire() {
	if ps.http1 != nil {
		ps.http1.CloseIdle()
	}
	if ps.http2 != nil {
		ps.http2.CloseIdle()
	}
}

// idle returns the number of connections without a request.
func (ps *pools) idle() (count int) {
	if ps.http1 != nil {
		count += ps.http1.Idle()
	}

	if ps.http2 != nil {
		count += ps.http2.Idle()
	}

	return count
}

// upstream returns the pool for a request received over version v. upgrade is the protocol upgrade it requests, if any.
func (e *endpoint) upstream(v httpVersion, upgrade string) l7.Upstream {
	// HTTP/2 can transport HTTP/1 requests but not all of their upgrades. With Envoy, even WebSocket needs HTTP/1.
	needsHTTP1 := plainUpgrade(upgrade) || upgrade != "" && e.key.upgrade
	if e.http2 == nil || e.http1 != nil && (needsHTTP1 || v == v1 && !e.key.upgrade) {
		return e.http1
	}
	return e.http2
}

// shares reports whether requests received over version v may be sent on multiplexed connections.
func (d *destination) shares(v httpVersion) bool {
	switch d.cluster.Protocol.OrAuto() {
	case catalog.ProtocolHTTP:
		return d.cluster.Upgrade || d.someHTTP2
	case catalog.ProtocolAuto:
		return v == v2 || d.someHTTP2
	default:
		return true
	}
}

// upstream returns the application's pool for a request, and whether its responses block (HTTP/1).
func (in *inboundRoute) upstream(r *request) (up l7.Upstream, blocks bool) {
	ps := in.app.pools.Load()
	if in.app.callers != nil {
		ps = stagedPools(r)
	}

	if in.appVersion(r.version) == v2 {
		return ps.http2, false
	}
	return ps.http1, true
}

// appVersion returns the application's declared HTTP version, or the caller's version if none is declared.
func (in *inboundRoute) appVersion(caller httpVersion) httpVersion {
	switch in.Protocol.OrAuto() {
	case catalog.ProtocolHTTP:
		return v1
	case catalog.ProtocolHTTP2, catalog.ProtocolGRPC:
		return v2
	default:
		return caller
	}
}

// servers serve the connections of one direction, by version of HTTP.
type servers struct {
	http1 *l7.Server
	http2 *http2.Server
}

func (p *Plane) newServers(limits Limits, direction flow.Direction, fromProxy bool, handler func(httpVersion) l7.Handler) servers {
	first := l7.ServerConfig{
		Log: p.log, IdleTimeout: limits.IdleTimeout, HeadTimeout: meshHeadTimeout, StreamIdle: limits.stallTimeout(),
		Limits: limits.Head,
		Sink:   func(r *l7.Record) { p.telemetry.requestEnded(direction, r) }, Handler: handler(v1),
	}
	second := http2.ServerConfig{ServerConfig: first, Bounds: limits.local(), Counters: &p.http2}
	second.Handler = handler(v2)
	if fromProxy {
		second.Mesh, second.Bounds = true, limits.mesh()
	}
	return servers{http1: l7.NewServer(first), http2: http2.NewServer(second)}
}

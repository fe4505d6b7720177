// Package httppool pairs the HTTP/1 and HTTP/2 connection pools of one endpoint or application.
package httppool

import (
	"context"
	"net"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/http2"
	"github.com/meshd/meshd/proxy/l7"
)

// Version is the major version of HTTP on a connection, or 0 for a TCP session.
type Version uint8

// The versions of HTTP.
const (
	V1 Version = 1
	V2 Version = 2
)

// Pools holds the connections to one target. A pool that its protocol never needs is nil.
type Pools struct {
	HTTP1 *l7.Pool
	HTTP2 *http2.Pool
}

// New creates the pools that a protocol needs. They use dial instead of cfg.Dial, and cfg.Shared applies only to HTTP/1.
func New(cfg http2.PoolConfig, protocol catalog.Protocol, dial func(context.Context, Version) (net.Conn, error)) (ps Pools) {
	protocol = protocol.OrAuto()
	if protocol == catalog.ProtocolHTTP || protocol == catalog.ProtocolAuto {
		cfg.Dial = func(ctx context.Context) (net.Conn, error) { return dial(ctx, V1) }
		ps.HTTP1 = l7.NewPool(cfg.PoolConfig)
	}
	if protocol == catalog.ProtocolHTTP2 || protocol == catalog.ProtocolGRPC || protocol == catalog.ProtocolAuto || cfg.HTTP1 {
		cfg.Dial = func(ctx context.Context) (net.Conn, error) { return dial(ctx, V2) }
		cfg.Shared = nil
		ps.HTTP2 = http2.NewPool(cfg)
	}
	return ps
}

// Retire closes idle connections now, and the others when they become idle.
func (ps *Pools) Retire() {
	if ps.HTTP1 != nil {
		ps.HTTP1.CloseIdle()
	}
	if ps.HTTP2 != nil {
		ps.HTTP2.CloseIdle()
	}
}

// Idle returns the number of connections without a request.
func (ps *Pools) Idle() (count int) {
	if ps.HTTP1 != nil {
		count += ps.HTTP1.Idle()
	}

	if ps.HTTP2 != nil {
		count += ps.HTTP2.Idle()
	}

	return count
}

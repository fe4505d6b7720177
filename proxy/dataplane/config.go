package dataplane

import (
	"cmp"
	"context"
	"log/slog"
	"net/netip"
	"runtime"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/certstore"
	"github.com/meshd/meshd/proxy/filter"
	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/http2"
	"github.com/meshd/meshd/proxy/internal/floating"
	"github.com/meshd/meshd/proxy/internal/roles"
	"github.com/meshd/meshd/proxy/internal/share"
	"github.com/meshd/meshd/proxy/synhold"
	"github.com/meshd/meshd/proxy/tracing"
)

// Config configures a Plane.
type Config struct {
	// Log is required. Every decision is logged at debug level.
	Log *slog.Logger
	// Registerer gets the metrics; required.
	Registerer prometheus.Registerer
	Limits     Limits
	// StateDir stores counts that no agent has saved yet, for the next process. If empty, they aren't persisted.
	StateDir string
	// Identify adds to the kernel's information about a process, like feed.Identify. If nil, only the kernel's information is used.
	Identify func(p proxy.Process, wait bool) (proxy.Process, error)
	// Want requests a destination from the agent, like feed.Want. If nil, callers can reach only destinations already in the plan.
	Want func(context.Context, proxy.Want) error
	// Lease requests the right to hold SYNs in a network, like feed.RequestLease. If nil, listeners always accept first.
	Lease func(ctx context.Context, network string) (synhold.Lease, error)
	// Successor is set if the process takes over its sockets from a running one.
	Successor bool
	// PushBack asks the agent to drop new SYNs to one dialed address of the named captured listener for about a second, like
	// feed.Client.PushBack. Repeat the call to extend that. It never blocks, is safe for concurrent use, may lose a request, and may be nil.
	PushBack func(listener string, dialed netip.AddrPort)
	// Roles is the result of feed.RoleConfig. If it is zero, the roles of local instances count as frozen.
	Roles roles.Config
	// Floating is the result of feed.FloatingStore. It may be nil.
	Floating floating.Store
	// Deliver hands spans to the agent; required for plans with tracing.
	Deliver tracing.Deliver
	// Certificates holds the certificates that ingress gateways present. It may be nil.
	Certificates *certstore.Store
	// Filters lists the filter types that plans can refer to. They must have passed filterchain.Check.
	Filters []filter.Type
	// Problems receives the current resource shortages and warnings whenever they change. It must not block, and may be nil.
	Problems func([]catalog.Problem)
	// Lost receives each loss of accepted data. It must not block, and may be nil.
	Lost func(proxy.Loss)
	// WatchCPU adds a warning while the process is short of CPU time. Set it if the plane has the process to itself.
	WatchCPU bool
}

// Limits caps the resources that other proxies and applications can make this proxy use. Zero fields use the defaults.
type Limits struct {
	// Connections limits open connections per listener (default 12,500). See DefaultConnections.
	Connections int
	// Handshakes limits the concurrent computations of inbound TLS handshakes (default 4 per CPU).
	Handshakes int
	// HandshakeTimeout limits client and server TLS handshakes (default 5 s).
	HandshakeTimeout time.Duration
	// ConnectTimeout limits a TCP connect to an endpoint or a local application (default 1 s).
	ConnectTimeout time.Duration
	// IdleTimeout is how long an HTTP connection may wait for a request (default 5 min).
	IdleTimeout time.Duration
	// ResponseTimeout is how long a request may be idle before its response starts (default none).
	ResponseTimeout time.Duration
	// StreamIdle is the idle timeout for TCP sessions, tunnels, gRPC calls, started responses and stalled clients (default none).
	StreamIdle time.Duration
	// PingAfter is how long an HTTP/2 connection to another proxy may be silent before the proxy pings it; 15 s. The proxy never
	// pings applications.
	PingAfter time.Duration
	// Attempts is how many endpoints one request or connection may fail to connect to before it fails over, or tries only those that
	// aren't ejected; 3.
	Attempts int
	// Head bounds HTTP heads.
	Head http1.Limits
	// HTTP2 holds the remaining limits on the remote side of an HTTP/2 connection.
	HTTP2 http2.Limits

	// ingressHead is Head for the clients of ingress gateways.
	ingressHead http1.Limits
}

func (l Limits) withDefaults() Limits {
	l.Connections = cmp.Or(l.Connections, share.BaseConnections)
	l.Handshakes = cmp.Or(l.Handshakes, 4*runtime.GOMAXPROCS(0))
	l.HandshakeTimeout = cmp.Or(l.HandshakeTimeout, 5*time.Second)
	l.ConnectTimeout = cmp.Or(l.ConnectTimeout, time.Second)
	l.IdleTimeout = cmp.Or(l.IdleTimeout, 5*time.Minute)
	l.Attempts = cmp.Or(l.Attempts, 3)
	return l
}

// DefaultConnections returns the connection limit for a process that may use memoryLimit bytes, or has no memory limit if that is 0.
func DefaultConnections(memoryLimit int64) int { return share.DefaultConnections(memoryLimit) }

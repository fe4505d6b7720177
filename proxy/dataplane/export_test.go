package dataplane

import (
	"context"
	"net"
	"net/netip"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/http2"
)

// SetLookup replaces the resolver. Call it before the first connection.
func SetLookup(p *Plane, lookup func(context.Context, string) ([]netip.Addr, error)) {
	p.dialer.Lookup = lookup
}

// ParseTimeout reads the time-out of a gRPC request.
func ParseTimeout(b []byte) (time.Duration, bool) { return parseTimeout(b) }

// AppendTimeout writes what ParseTimeout reads.
func AppendTimeout(b []byte, d time.Duration) []byte { return appendTimeout(b, d) }

// ParseStatus reads the status of a gRPC response.
func ParseStatus(b []byte) int { return parseStatus(b) }

// HTTP2Limits returns what mesh_http2_refusals_total counts, by label.
func HTTP2Limits(c *http2.Counters) map[string]func() uint64 { return http2Limits(c) }

// LimitsOf returns the limits of a process with a plan, and those of HTTP/2 for other proxies and for upstreams.
func LimitsOf(plan proxy.Limits) (own Limits, mesh, upstream http2.Limits) {
	own = Limits{}.withDefaults().with(plan)
	return own, own.mesh(), own.upstream()
}

// Sweep does what the plane does each second, as if it were another time.
func Sweep(ctx context.Context, p *Plane, now time.Time) { p.sweep(ctx, now) }

// StallTimeout returns how long a client may pause a transfer.
func StallTimeout(l Limits) time.Duration { return l.stallTimeout() }

// ForApplications returns the limits for connections to applications.
func ForApplications(l Limits) Limits { return l.application() }

// SetMemoryAt is Plane.SetMemory at another time.
func SetMemoryAt(ctx context.Context, p *Plane, now time.Time, used, limit int64) {
	p.reclaimer.setMemory(ctx, now, used, limit)
}

// Problems returns the shortages that the plane would report at the given time.
func Problems(p *Plane, now time.Time) []catalog.Problem { return p.shares.Reporter.Problems(now) }

// Granted returns the number of descriptors that are charged to users.
func Granted(p *Plane) int { return p.shares.Granted().Descriptors }

// CutID removes the mesh's member from a line of baggage.
func CutID(line string) ([]byte, uint64) { return cutID(nil, line, 0) }

// ParseRetryAfter reads the field Retry-After.
func ParseRetryAfter(value string, now time.Time) (time.Duration, bool) {
	return parseRetryAfter(value, now)
}

// SetLateCallWindow sets how long a removed port still accepts calls.
func SetLateCallWindow(p *Plane, d time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.lateCalls = d
}

// Expiring returns the number of connections whose newest certificates will have expired by the given time.
func Expiring(p *Plane, by time.Time) (n int) {
	for _, c := range p.conns.live.All() {
		if c.auth().Proof().Expired(by) {
			n++
		}
	}
	for _, d := range p.conns.dialed.All() {
		if d.Auth.Proof().Expired(by) {
			n++
		}
	}
	return n
}

// SetDescriptors replaces the process's limit on open files, unless limit is 0.
func SetDescriptors(p *Plane, limit int) {
	p.mu.Lock()
	defer p.mu.Unlock()

	if limit > 0 {
		p.shares.ReadFileLimit = func() int { return limit }
		p.shares.Sweep(time.Now())
	}
}

// PauseSweeps blocks sweeps and plan changes until resume is called.
func PauseSweeps(p *Plane) (resume func()) {
	p.mu.Lock()

	return p.mu.Unlock
}

// DialAddressWatch opens a watch on the recorded instance of a listener's floating address.
func DialAddressWatch(ctx context.Context, p *Plane, listener string, address netip.AddrPort) (net.Conn, error) {
	f := p.plan.current().directories[listener].floating[address]

	return p.floating.dial(ctx, f.group, f.recorded)
}

// ExpectsHTTP reports whether protocol detection last saw HTTP on any upstream port.
func ExpectsHTTP(p *Plane) bool {
	for _, route := range p.plan.current().upstreams {
		if route.auto && route.memory.is() == portHTTP {
			return true
		}
	}

	return false
}

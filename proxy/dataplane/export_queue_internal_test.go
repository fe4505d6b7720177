package dataplane

import (
	"context"
	"net"
	"slices"
	"testing"

	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/tests/testutil/check"
)

// OccupyAttempts makes calls queue for a new link, by starting as many handshakes as the plane's only endpoint may have. They hang until
// the test ends, or the handshake timeout. Call it while no dial is in progress.
func OccupyAttempts(t *testing.T, p *Plane) {
	t.Helper()

	const maxAttempts = 128

	unresponsive := check.Must(net.Listen("tcp", "127.0.0.1:0"))
	defer unresponsive.Close() //nolint:errcheck // its connections stay open

	PendingDials(p) // orders the write after earlier dials
	links := slices.Collect(p.plan.current().allEndpoints())[0].links
	links.Address = unresponsive.Addr().String()

	ctx, cancel := context.WithCancel(context.Background())
	for range maxAttempts {
		go func() { _, _ = links.Open(ctx, link.HTTP2) }() // always fails

		conn := check.Must(unresponsive.Accept())
		t.Cleanup(func() { _ = conn.Close() })
	}

	t.Cleanup(cancel)
}

// PendingDials returns the number of calls that are opening a stream, or waiting to.
func PendingDials(p *Plane) (count int64) {
	for _, cluster := range p.plan.current().clusters {
		count += cluster.breaker.pending.Load()
	}

	return count
}

// AnyEjected reports whether any endpoint is ejected.
func AnyEjected(p *Plane) bool {
	for e := range p.plan.current().allEndpoints() {
		if e.state.Ejected() {
			return true
		}
	}

	return false
}

// AnySilent reports whether any endpoint counts as unreachable.
func AnySilent(p *Plane) bool {
	for e := range p.plan.current().allEndpoints() {
		if !e.responsive() {
			return true
		}
	}

	return false
}

// Waiting returns how many connections count toward backpressure.
func Waiting(p *Plane) int { return p.intake.backlog.Total() }

// AnyStalled reports whether any endpoint's proxy seems to be paused.
func AnyStalled(p *Plane) bool {
	return slices.ContainsFunc(slices.Collect(p.plan.current().allEndpoints()), (*endpoint).stalled)
}

// OneWaySessions returns how many sessions count as evidence of one-way senders.
func OneWaySessions(p *Plane) (count int64) {
	for _, cluster := range p.plan.current().clusters {
		count += cluster.breaker.oneWaySessions.Load()
	}

	return count
}

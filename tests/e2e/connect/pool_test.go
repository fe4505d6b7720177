//go:build integration

package connect_test

import (
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
)

// fillPool opens HTTP connections that stay open, and checks that each has its own connection to the application.
func (r *rig) fillPool(size int) {
	r.t.Helper()

	before := r.app.accepted.Load()

	for range size {
		conn := check.Must(r.as(allowedUser).dial(r.at(httpPort)))
		r.t.Cleanup(func() { _ = conn.Close() })

		if got := request(conn); got != served {
			r.t.Fatalf("a pooled client's request: %s", got)
		}
	}

	if accepted := r.app.accepted.Load() - before; accepted < int64(size) {
		r.t.Errorf("the application accepted %d connections for %d clients", accepted, size)
	}
}

func TestReservationsShareLinks(t *testing.T) {
	const size = 100

	r := newRig(t, meshtest.HostConfig{}, meshtest.HostConfig{})
	r.awaitHolding()
	r.fillPool(size)

	var ports []string

	links := r.destination.Run("ss", "-Htn", "state", "established", "src", r.destination.MeshAddress())
	for line := range strings.Lines(links) {
		ports = append(ports, strings.TrimSpace(line[strings.LastIndexByte(line, ':')+1:]))
	}

	// A stall pauses multiplexing, so a busy machine needs some dedicated links.
	if len(ports) == 0 || len(ports) >= size {
		t.Fatalf("%d clients use %d links", size, len(ports))
	}

	// These links acknowledge frames but send none, as when the destination's kernel has backed off. New links work.
	filter := r.Filter(r.destination, r.caller, "tcp dport { "+strings.Join(ports, ", ")+" } tcp flags & psh != 0 drop")
	defer filter.Remove()

	start := time.Now()
	check.NoError(t, check.Must(r.as(allowedUser).dial(r.at(httpPort))).Close())
	t.Logf("connect() took %s with %d stalled links", time.Since(start), len(ports))
}

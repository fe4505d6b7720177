//go:build integration

package connect_test

import (
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
	"github.com/meshd/meshd/tests/testutil/programs"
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

	// A stall pauses multiplexing, so a busy machine needs some dedicated links.
	links := strings.Count(r.destination.Run("ss", "-Htn", "state", "established", "sport", "7443"), "\n")
	if links == 0 || links >= size {
		t.Errorf("%d clients use %d links", size, links)
	}

	// The link's responses don't arrive, as when the destination's kernel has backed off. New links work.
	var stuck []string
	for line := range strings.Lines(r.destination.Run("ss", "-Htn", "state", "established", "sport", "7443")) {
		stuck = append(stuck, strings.TrimSpace(line[strings.LastIndexByte(line, ':')+1:]))
	}

	filter := r.Filter(r.destination, r.caller, "tcp dport { "+strings.Join(stuck, ", ")+" } tcp flags & psh != 0 drop")
	check.NoError(t, check.Must(r.as(allowedUser).dial(r.at(httpPort))).Close())
	filter.Remove()
}

// With multiplex = true, 0.5.0 accepts any session as a channel, and would send a receipt without dialing.
func TestReservationsAtAnOlderDestination(t *testing.T) {
	r := newRig(t, meshtest.HostConfig{}, meshtest.HostConfig{Proxy: programs.MustRelease("v0.5.0")})
	r.awaitHolding()

	policy := "kind: service_policy\nname: api\nmultiplex: true\n"
	r.MeshctlWait("apply", "-f", r.caller.Machine.Write(policy, 0o600, "policy.yaml"))

	r.fillPool(5)
	r.app.stop()
	r.compare(refused)
	r.app.start()
	r.compare(served)
}

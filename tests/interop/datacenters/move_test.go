//go:build integration

package datacenters_test

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
)

func TestMain(m *testing.M) { meshtest.Main(m) }

// TestMoveDatacenters follows the guide under load: it moves two WAN-federated Consul datacenters one after the other, and moves
// one host back. Then it cuts the link between the sites.
func TestMoveDatacenters(t *testing.T) {
	t.Parallel()

	dc1, dc2 := startSites(t)
	sites := []*site{dc1, dc2}
	l := newLoad(t, slices.Concat(dc1.probes(), dc2.probes()))

	l.run(func() {
		l.disrupt(disruption{name: "run on Consul"}, func() {})

		l.disrupt(disruption{name: "import, peer and bridge"}, func() {
			dc2.mesh.Peer(dc2.name, dc1.mesh, dc1.name)
			for _, s := range sites {
				s.importConsul()
				s.startBridge()
			}
			for _, s := range sites {
				s.mesh.AwaitOutput("1 local, 1 remote", "peers")
			}
		})

		// Consul can't list moved instances, so the hosts that look them up move first.
		l.switchHost("move", dc2.monitor, dc2.move)
		l.switchHost("move", dc1.monitor, dc1.move)

		// One site moves its callers last, and the other moves them first.
		l.switchHost("move", dc2.backend, dc2.move)
		l.switchHost("move", dc2.frontend, dc2.move)
		l.failOver(dc2)

		l.switchHost("move", dc1.frontend, dc1.move)
		l.switchHost("move", dc1.backend, dc1.move)
		l.failOver(dc1)

		for _, s := range sites {
			got, err := s.monitor.get(8500, "/v1/catalog/datacenters")
			if want := fmt.Sprintf("[%q,%q]", s.name, s.other.name); strings.TrimSpace(got) != want {
				t.Errorf("%s lists the datacenters %s, want %s: %v", s.name, got, want, err)
			}
		}

		l.switchHost("move back", dc1.backend, dc1.moveBack)
		l.cutLink(dc1, dc2)
	})
}

// switchHost moves a host to the other side. Each service has one instance per site, so the host's own requests and those for its
// instances may fail meanwhile.
func (l *load) switchHost(verb string, h *host, move func(*host)) {
	l.t.Helper()

	l.disrupt(disruption{
		name:        verb + " " + h.Name,
		mayFail:     func(p *probe) bool { return p.from == h || p.to == h },
		mayFailOver: func(p *probe) bool { return p.from == h || p.to == h },
	}, func() { move(h) })
}

// failOver fails the health check of a site's cache until its calls go to the other site. No call may fail.
func (l *load) failOver(s *site) {
	l.t.Helper()

	callsCache := func(p *probe) bool { return p.from == s.frontend && p.fallback != "" }
	p := l.probes[slices.IndexFunc(l.probes, callsCache)]

	l.disrupt(disruption{name: "fail the cache in " + s.name, mayFailOver: callsCache}, func() {
		s.cacheFailing.Store(true)
		l.awaitStreak(p, time.Now(), p.fallback, steadyStreak)
		s.cacheFailing.Store(false)
	})
}

// cutLink drops all packets between the sites for a while.
func (l *load) cutLink(dc1, dc2 *site) {
	l.t.Helper()

	var cut, repaired time.Time
	l.disrupt(disruption{name: "cut the link", mayFail: func(p *probe) bool { return p.remote }}, func() {
		dc1.mesh.PartitionGroups(dc1.machines(), dc2.machines())
		cut = time.Now()

		dc1.deployService()
		dc2.deployService()

		// A longer outage gives TCP more time to back off.
		time.Sleep(time.Until(cut.Add(check.Size(10*time.Second, time.Minute))))
		for _, p := range l.probes {
			if p.remote && p.lookup {
				l.awaitStreak(p, cut, "", steadyStreak)
			}
		}

		repaired = time.Now()
		dc1.mesh.Heal()
	})

	for _, p := range l.probes {
		if !p.remote || p.want == "" {
			continue
		}

		if p.lookup {
			took := timeToFail(l.finishedSince(p, cut), cut, repaired)
			l.t.Logf("%s: fails within %s", p.name, took)
			check.Target(l.t, p.name+": failing", took, 2*time.Second)
		}

		took := timeToRecover(l.finishedSince(p, cut), repaired)
		l.t.Logf("%s: works %s after the repair", p.name, took)
		check.Target(l.t, p.name+": recovering", took, 5*time.Second)
	}
}

// timeToFail returns how long after the cut a lookup still succeeded, or the duration of the slowest lookup if that is longer.
func timeToFail(results []result, cut, repaired time.Time) time.Duration {
	var longest time.Duration
	for _, r := range results {
		switch {
		case r.start.After(repaired):
		case r.err == nil && r.end.Before(repaired):
			longest = max(longest, r.end.Sub(cut))
		default:
			longest = max(longest, r.end.Sub(r.start))
		}
	}
	return longest.Round(time.Millisecond)
}

// timeToRecover returns how long after the repair the first request finished that no failure followed.
func timeToRecover(results []result, repaired time.Time) time.Duration {
	var recovered time.Time
	for _, r := range slices.Backward(results) {
		if r.err != nil || r.start.Before(repaired) {
			break
		}
		recovered = r.end
	}
	return recovered.Sub(repaired).Round(time.Millisecond)
}

// deployService starts a service and a caller, and allows their calls, which needs the site's servers.
func (s *site) deployService() {
	s.t.Helper()

	s.mesh.Meshctl("nodes", "allow", s.monitor.Name, "*")
	s.monitor.meshd.RunService("status", meshtest.Respond("status in "+s.name))
	url := s.bridge.meshd.DefineCaller("dashboard", "status")
	s.mesh.MeshctlWait("intention", "allow", "dashboard", "status")

	meshtest.AwaitResponse(s.t, s.bridge.meshd.Client(&http.Transport{}), url, "200 [] status in "+s.name)
}

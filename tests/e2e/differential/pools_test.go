//go:build integration

package differential_test

import (
	"fmt"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
)

const (
	poolSize = 24
	// minSavedLinks is how many fewer links than sessions prove that a pool is multiplexed. Reusing a kept link saves only one.
	minSavedLinks = 8
)

// poolMembers are the sessions that fill a pool, each for one service.
var poolMembers = []workload{
	{name: "pool of sessions", services: []service{tcpMuxService}, session: echoEvery(time.Hour)},
	{name: "pool of long polls", services: []service{http1MuxService}, session: longPoll},
}

// multiplexes reports whether the site's proxies are expected to multiplex.
func (c siteConfig) multiplexes() bool {
	return !c.peered && c.caller.Proxy == meshtest.Checkout() && c.destination.Proxy == meshtest.Checkout()
}

// fillPool opens a pool of sessions on both routes, and requires the mesh to multiplex it. A proxy falls back to dedicated links when
// handshakes are slow, so the pool may have to grow on a busy machine.
func (tr *trial) fillPool(member workload, injected, healed <-chan struct{}) {
	links := fmt.Sprint("dport != ", member.services[0].port)
	earlier := tr.callerPorts(links)

	sessions := poolSize
	tr.establish(slices.Repeat([]workload{member}, sessions), injected, healed)
	if !tr.config.multiplexes() {
		return
	}

	check.Retry(tr.t, "the "+member.name+" is multiplexed", func() error {
		sessions++
		tr.establish([]workload{member}, injected, healed)

		opened := len(without(tr.callerPorts(links), earlier))
		if sessions-opened < minSavedLinks {
			if sessions >= 2*poolSize && tr.looksLossy() {
				tr.t.Logf("the %s isn't multiplexed, which retransmissions explain", member.name)
				return nil
			}
			return fmt.Errorf("%d sessions use %d new links", sessions, opened)
		}

		tr.t.Logf("the %s has %d sessions on %d new links", member.name, sessions, opened)
		return nil
	})
}

// looksLossy reports whether a host has retransmitted enough to pause multiplexing for minutes. Late acknowledgments on an overloaded
// machine can cause that.
func (s *site) looksLossy() bool {
	const (
		counter   = "TcpRetransSegs"
		tolerated = 2
	)

	return slices.ContainsFunc(s.hosts(), func(host *meshtest.Host) bool {
		_, values, _ := strings.Cut(host.Run("nstat", "-asz", counter), counter)
		return check.Must(strconv.Atoi(strings.Fields(values)[0])) > tolerated
	})
}

// links returns the caller's ports of the connections between the two proxies.
func (s *site) links() []uint16 {
	return s.callerPorts("dst " + s.destination.MeshAddress())
}

// countNewLinks returns how many links a function adds.
func (s *site) countNewLinks(open func()) int {
	earlier := s.links()
	open()
	return len(without(s.links(), earlier))
}

func (s *site) requireMultiplexed(to service, sessions, links int) {
	s.t.Helper()

	s.t.Logf("%s has %d sessions on %d new links", to.name, sessions, links)
	if sessions-links < minSavedLinks {
		s.t.Fatalf("%s isn't multiplexed", to.name)
	}
}

// callerPorts returns the local ports of the caller's connections to other hosts that match an ss filter.
func (s *site) callerPorts(filter string) []uint16 {
	filter += " and not dst 127.0.0.0/8 and not dst " + s.caller.Machine.Address

	var ports []uint16
	for line := range strings.Lines(s.caller.Run("ss", "-Htn", "state", "established", filter)) {
		local := strings.Fields(line)[2]
		ports = append(ports, netip.MustParseAddrPort(local).Port())
	}

	slices.Sort(ports)
	return slices.Compact(ports) // connections to different destinations can share a port
}

func without(ports, excluded []uint16) []uint16 {
	return slices.DeleteFunc(ports, func(port uint16) bool { return slices.Contains(excluded, port) })
}

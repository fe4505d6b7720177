//go:build integration

package connect_test

import (
	"net/netip"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
	"github.com/meshd/meshd/tests/testutil/programs"
)

func isServed(result string) bool { return result == served }

// watchForLeaks fails the test if, before stop is called, a denied call is served or a captured one leaves the host directly.
func (r *rig) watchForLeaks() (stop func()) {
	filter := r.Filter(r.caller, r.destination, "iif != lo tcp dport 8001-8003 counter")

	var stops []func()
	for _, port := range []int{tcpPort, httpPort} {
		stops = append(stops, r.keepCalling(r.as(deniedUser), r.at(port), func(result string) bool { return result != served }))
	}

	return func() {
		for _, stop := range stops {
			stop()
		}

		if filter.Matched() {
			r.t.Error("a captured call left the host in plaintext")
		}

		filter.Remove()
	}
}

// awaitAcceptingFirst waits until the caller's host has stopped holding SYNs.
func (r *rig) awaitAcceptingFirst() {
	r.t.Helper()
	r.await(r.as(deniedUser), r.at(tcpPort), broken)
}

func TestProcessFailures(t *testing.T) {
	r := newRig(t, meshtest.HostConfig{}, meshtest.HostConfig{})
	agent, proxy := r.caller.Agent, r.caller.Proxy
	r.awaitHolding()

	stopWatching := r.watchForLeaks()
	defer stopWatching()

	// No call fails while the proxy runs, whatever happens to the agent.
	stopTCP := r.keepCalling(r.as(allowedUser), r.at(tcpPort), isServed)
	stopHTTP := r.keepCalling(r.as(allowedUser), r.at(httpPort), isServed)

	for _, fault := range []struct{ start, end func() }{
		{agent.Freeze, agent.Thaw},
		{agent.Kill, agent.Start},
		{agent.Stop, agent.Start},
	} {
		fault.start()
		r.awaitAcceptingFirst()
		r.expect(r.as(allowedUser), r.at(tcpPort), served)
		fault.end()
		r.awaitHolding()
	}

	// A hot restart.
	proxy.Upgrade(meshtest.Checkout())
	r.awaitHolding()
	stopTCP()
	stopHTTP()

	// The proxy that replaces a killed one gets the same sockets.
	defer r.keepCalling(r.as(allowedUser), r.at(tcpPort), func(string) bool { return true })()

	proxy.Kill()
	proxy.Start()
	r.await(r.as(allowedUser), r.at(tcpPort), served)
	r.awaitHolding()

	agent.Kill()
	proxy.Kill()
	r.await(r.as(allowedUser), r.at(tcpPort), refused)
	proxy.Start()
	r.await(r.as(allowedUser), r.at(tcpPort), served)
	agent.Start()
	r.awaitHolding()

	r.logOverflow()
}

func TestDowngradeKeepsHolding(t *testing.T) {
	r := newRig(t, meshtest.HostConfig{}, meshtest.HostConfig{})
	proxy := r.caller.Proxy
	r.awaitHolding()

	stopWatching := r.watchForLeaks()
	defer stopWatching()

	// No call fails during a hot restart in either direction.
	stopTCP := r.keepCalling(r.as(allowedUser), r.at(tcpPort), isServed)
	stopHTTP := r.keepCalling(r.as(allowedUser), r.at(httpPort), isServed)

	proxy.Upgrade(programs.Latest())
	r.awaitHolding()
	proxy.Upgrade(meshtest.Checkout())
	r.awaitHolding()
	stopTCP()
	stopHTTP()
}

// logOverflow fills the log of a frozen proxy with the SYNs of a user that isn't captured.
func (r *rig) logOverflow() {
	r.caller.Run("nft", "add table ip flood; add chain ip flood output { type filter hook output priority 0; };"+
		"add rule ip flood output meta skuid 61003 drop")
	r.caller.Proxy.Freeze()

	address := &unix.SockaddrInet4{Port: tcpPort, Addr: netip.MustParseAddr(r.destination.Machine.Address).As4()}

	r.caller.Machine.Inside(func() {
		_ = unix.Setfsuid(outsider)

		for range 30000 {
			fd := check.Must(unix.Socket(unix.AF_INET, unix.SOCK_STREAM|unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC, 0))
			_ = unix.Connect(fd, address)
			_ = unix.Close(fd)
		}
	})

	r.caller.Proxy.Thaw()
	r.awaitAcceptingFirst()
	r.expect(r.as(allowedUser), r.at(tcpPort), served)
	r.awaitHolding()
}

// awaitWarning waits until meshctl check explains why the caller's host accepts first.
func (r *rig) awaitWarning(reason string) {
	r.t.Helper()
	check.Eventually(r.t, "meshctl check says "+reason, func() bool {
		output := strings.Join(strings.Fields(r.Servers[0].Meshctl("check", "--all").Stdout), " ")

		return strings.Contains(output, "succeeds even if the destination is down") && strings.Contains(output, reason)
	})
}

func TestUnavailable(t *testing.T) {
	r := newRig(t, meshtest.HostConfig{}, meshtest.HostConfig{})
	r.awaitHolding()

	r.caller.Agent.Wrapper = []string{"setpriv", "--bounding-set", "-net_raw"}
	r.caller.Agent.Restart()
	r.awaitWarning("CAP_NET_RAW")
	r.awaitAcceptingFirst()
	r.compare(served)

	r.caller.Agent.Wrapper = nil
	r.caller.Agent.Restart()
	r.awaitHolding()

	r.dropAgentPackets("input")
	r.compare(served)

	stop := r.keepCalling(r.as(allowedUser), r.at(tcpPort), isServed)
	r.awaitWarning("the firewall drops")
	stop()
}

func TestHoldingResumesAfterAFirewallReload(t *testing.T) {
	r := newRig(t, meshtest.HostConfig{}, meshtest.HostConfig{})
	r.awaitHolding()

	// As before Linux 6.5, a client retransmits its SYN after 1, 3 and 7 s, instead of every second at first.
	r.caller.Run("sysctl", "--ignore", "--write", "net.ipv4.tcp_syn_linear_timeouts=0")

	// The proxy detects a loss in the input hook, and the agent detects one in the output hook.
	for _, hook := range []string{"input", "output"} {
		r.dropAgentPackets(hook)
		r.expect(r.as(allowedUser), r.at(tcpPort), served)

		r.caller.Run("nft", "delete table inet strict")
		r.awaitHolding()
		r.compare(served)
	}
}

func (r *rig) dropAgentPackets(hook string) {
	r.caller.Run("nft", "add table inet strict; add chain inet strict lossy { type filter hook "+hook+" priority 0; };"+
		"add rule inet strict lossy ct state untracked meta l4proto tcp drop")
}

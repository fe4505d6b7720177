//go:build integration && linux

package capture

import (
	"errors"
	"net"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/tests/testutil/check"
)

const (
	floodingUser, floodingPort = 1000, 15100
	otherUser, otherPort       = 1001, 15101
)

// pushBackRig has two callers, and an adopted address of each family.
type pushBackRig struct{ *reloadRig }

func newPushBackRig(t *testing.T) pushBackRig {
	t.Helper()

	r := pushBackRig{newReloadRig(t)}
	r.rules.Callers = []Caller{
		{Match: Match{User: otherUser}, Port: otherPort},
		{Match: Match{User: floodingUser}, Port: floodingPort},
	}
	r.rules.Instances = r.rules.Held

	for _, address := range []string{"[::1]:15100", "127.0.0.1:15101", "[::1]:15101"} {
		r.serveEcho(address)
	}

	r.shell(`ip link add out type veth peer name sink; ip link set out up; ip link set sink up
		ip address add 192.0.2.1/24 dev out; ip address add 2001:db8::1/64 dev out nodad`)

	return r
}

// loadWithoutExpiry keeps a slow machine from outlasting a request.
func (r pushBackRig) loadWithoutExpiry() {
	script := strings.ReplaceAll(r.rules.Script(0), "timeout "+pushBackTimeout+";", "timeout 1h;")
	_, err := nft(r.t.Context(), script)
	r.must(err)
	r.must(r.rules.addRoutes())
}

// startConnect sends a SYN as a user, and returns the socket without waiting.
func (r pushBackRig) startConnect(user int, to netip.AddrPort) int {
	family := unix.AF_INET
	if to.Addr().Is6() {
		family = unix.AF_INET6
	}

	r.must(unix.Setfsuid(user))
	fd, err := unix.Socket(family, unix.SOCK_STREAM|unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC, 0)
	r.must(unix.Setfsuid(0))
	r.must(err)
	r.t.Cleanup(func() { _ = unix.Close(fd) })

	if err := unix.Connect(fd, socketAddress(to.Addr(), to.Port())); !errors.Is(err, unix.EINPROGRESS) {
		r.t.Fatalf("connect to %s: %v", to, err)
	}

	return fd
}

func tcpInfo(fd int) *unix.TCPInfo {
	return check.Must(unix.GetsockoptTCPInfo(fd, unix.SOL_TCP, unix.TCP_INFO))
}

func (r pushBackRig) wantConnected(what string, fd int) {
	r.t.Helper()
	check.Eventually(r.t, what+" connects", func() bool { return tcpInfo(fd).State == netlink.TCP_ESTABLISHED })
}

// wantHanging calls meanwhile until the socket has retransmitted its SYN the given number of times.
func (r pushBackRig) wantHanging(fd int, retransmissions uint8, meanwhile func()) {
	r.t.Helper()

	check.Eventually(r.t, "the client retransmits", func() bool {
		info := tcpInfo(fd)
		meanwhile()

		if info.State != netlink.TCP_SYN_SENT {
			r.t.Fatalf("the socket's state is %d, want it to stay in connect()", info.State)
		}

		return info.Retransmits >= retransmissions
	})
}

// hangWhilePushingBack repeats a request until a new socket has retransmitted its SYN the given number of times, and returns the socket.
func (r pushBackRig) hangWhilePushingBack(address netip.AddrPort, retransmissions uint8) int {
	r.t.Helper()

	previous := time.Now()
	pushBack := func() {
		start := time.Now()
		r.must(r.rules.PushBack(floodingPort, address))

		if time.Since(previous) > 900*time.Millisecond {
			r.t.Skip("the machine stalled for as long as a request lasts")
		}

		previous = start
	}

	pushBack()

	fd := r.startConnect(floodingUser, address)
	r.wantHanging(fd, retransmissions, pushBack)

	return fd
}

func TestPushBackAffectsOnlyNewConnectionsOfOneCallerToOneAddress(t *testing.T) {
	t.Parallel()

	for blocked, neighbors := range map[string][]string{
		"240.0.0.9:80":     {"240.0.0.9:81", "240.0.0.10:80"},
		"[fd00:1::9]:80":   {"[fd00:1::9]:81", "[fd00:1::10]:80"},
		"192.0.2.7:80":     {"240.0.0.9:80"},
		"[2001:db8::7]:80": {"[fd00:1::9]:80"},
	} {
		t.Run(blocked, func(t *testing.T) {
			t.Parallel()

			r := newPushBackRig(t)
			r.loadWithoutExpiry()

			established, err := r.dial(blocked)
			r.must(err)

			address := netip.MustParseAddrPort(blocked)
			r.must(r.rules.PushBack(floodingPort, address))

			waiting := r.startConnect(floodingUser, address)

			r.exchange(established)
			r.wantConnected("another caller", r.startConnect(otherUser, address))

			for _, neighbor := range neighbors {
				r.wantConnected(neighbor, r.startConnect(floodingUser, netip.MustParseAddrPort(neighbor)))
			}

			r.wantHanging(waiting, 1, func() {})
		})
	}
}

// The proxy would take a held SYN's missing retransmissions for a client that has given up.
func TestPushBackSparesSYNsThatReachedTheListener(t *testing.T) {
	t.Parallel()

	r := newPushBackRig(t)
	r.loadWithoutExpiry()
	r.shell(`nft 'table inet silent { chain input { type filter hook input priority 0; tcp dport 15100 drop; }; }'`)

	address := r.rules.Held[0]
	held := r.startConnect(floodingUser, address)

	r.must(r.rules.PushBack(floodingPort, address))
	r.shell("nft delete table inet silent")
	r.wantConnected("the held client", held)
}

func TestPushBackLastsWhileRepeatedAndLeavesTheRulesetAlone(t *testing.T) {
	t.Parallel()

	r := newPushBackRig(t)
	r.reconcile(0)

	loaded := check.Must(generation())
	address := netip.MustParseAddrPort(capturedAddress)
	waiting := r.hangWhilePushingBack(address, 2)

	if check.Must(generation()) != loaded {
		t.Error("the requests changed the ruleset's generation")
	}

	if listed := check.Must(listing(t.Context())); listed != r.network.listing {
		t.Errorf("the requests look like tampering:\n%s", listed)
	}

	r.shell("nft list ruleset >saved; unshare --net nft -f saved") // a firewall may save the elements
	r.wantConnected("the waiting client", waiting)

	if hasTable(standbyName) {
		r.shell("nft flush ruleset")
		r.hangWhilePushingBack(address, 1)
	}
}

func TestPushBackRequestsReachNoApplication(t *testing.T) {
	t.Parallel()

	r := newPushBackRig(t)
	application := check.Must(net.ListenPacket("udp", ":80"))
	t.Cleanup(func() { _ = application.Close() })

	address := netip.MustParseAddrPort(capturedAddress)
	r.must(r.rules.PushBack(floodingPort, address)) // without rules
	r.reconcile(0)
	r.must(r.rules.PushBack(floodingPort, address))

	r.shell("echo >/dev/udp/127.0.0.1/80")
	r.must(application.SetDeadline(time.Now().Add(check.Timeout)))

	size, from, err := application.ReadFrom(make([]byte, 1))
	if err != nil || size == 0 {
		t.Errorf("the first datagram has %d bytes from %v (error: %v), want the test's own", size, from, err)
	}
}

func TestPushBackRejectsInvalidRequests(t *testing.T) {
	t.Parallel()

	r := newPushBackRig(t)

	if r.rules.PushBack(22, netip.MustParseAddrPort(capturedAddress)) == nil {
		t.Error("accepted a port that isn't a caller's")
	}

	for _, text := range []string{"", "0.0.0.0:80", "224.0.0.1:80", "240.0.0.9:0", "[::ffff:240.0.0.9]:80", "[fd00:1::9%lo]:80"} {
		address, _ := netip.ParseAddrPort(text)
		if r.rules.PushBack(floodingPort, address) == nil {
			t.Errorf("accepted %q", text)
		}
	}
}

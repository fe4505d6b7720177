//go:build integration && linux

package capture

import (
	"bytes"
	"errors"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"runtime"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/agent/netns"
	"github.com/meshd/meshd/proxy/dial"
	"github.com/meshd/meshd/tests/testutil/check"
)

const (
	dialedProxyUser = 61010
	dialedOtherUser = 61011

	// The default routes lead to a veth interface whose neighbors never respond.
	dialedNetwork = `
ip link set lo up
ip link add eth0 type veth peer name wire
ip link set eth0 up arp off; ip link set wire up
ip route add default dev eth0; ip -6 route add default dev eth0
echo 1 >/proc/sys/net/ipv4/conf/all/rp_filter`
)

// dialedHost is a network namespace with the rules for an application on all addresses. It belongs to the calling thread.
type dialedHost struct {
	t        *testing.T
	rules    *Rules
	listener *net.TCPListener
	wire     int // a packet socket that receives everything that leaves the host
}

func newDialedHost(t *testing.T) *dialedHost {
	t.Helper()

	if os.Geteuid() != 0 {
		t.Fatal("this test needs root")
	}

	runtime.LockOSThread() // never unlocked: the thread ends with the test, and so does its network
	check.NoError(t, unix.Unshare(unix.CLONE_NEWNET))

	h := &dialedHost{t: t}
	h.run(dialedNetwork)
	h.addAddresses("192.0.2.2", "2001:db8::2")

	const allProtocols = unix.ETH_P_ALL << 8 // in network byte order

	h.wire = check.Must(unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_CLOEXEC, 0))
	t.Cleanup(func() { _ = unix.Close(h.wire) })
	check.NoError(t, unix.Bind(h.wire, &unix.SockaddrLinklayer{Protocol: allProtocols, Ifindex: check.Must(net.InterfaceByName("eth0")).Index}))
	check.NoError(t, unix.SetsockoptTimeval(h.wire, unix.SOL_SOCKET, unix.SO_RCVTIMEO, &unix.Timeval{Sec: 10}))

	h.listener = check.Must(net.ListenTCP("tcp", &net.TCPAddr{Port: 5432}))
	t.Cleanup(func() { _ = h.listener.Close() })
	check.NoError(t, h.listener.SetDeadline(time.Now().Add(check.Timeout)))

	h.rules = &Rules{
		Ranges:  []netip.Prefix{netip.MustParsePrefix("240.0.0.0/4"), netip.MustParsePrefix("fd00:1::/96")},
		Trusted: []uint32{0, dialedProxyUser},
	}

	var addresses []netip.Addr
	for _, text := range []string{"192.0.2.2", "2001:db8::2", "192.0.2.100", "2001:db8::100"} {
		addresses = append(addresses, netip.MustParseAddr(text))
	}

	h.rules.addSwaps(netip.MustParseAddrPort("127.0.0.1:5432"), addresses)
	h.rules.settleDialed(nil, markObstacle())
	check.Must(new(network).keep(t.Context(), h.rules, 0))

	return h
}

// addAddresses returns once the kernel treats both addresses as local. Even without duplicate address
// detection, it adds the local route of an IPv6 address in the background.
func (h *dialedHost) addAddresses(ipv4, ipv6 string) {
	h.t.Helper()

	h.run("ip address add " + ipv4 + "/24 dev eth0")
	h.run("ip address add " + ipv6 + "/64 dev eth0 nodad")

	check.Eventually(h.t, "the local route of "+ipv6, func() bool {
		return h.run("ip -6 route show table local "+ipv6) != ""
	})
}

func (h *dialedHost) run(script string) string {
	h.t.Helper()

	out, err := exec.CommandContext(h.t.Context(), "sh", "-ec", "PATH=$PATH:/usr/sbin; "+script).CombinedOutput()
	if err != nil {
		h.t.Fatalf("%v\n%s", err, out)
	}

	return string(out)
}

// callerOf returns a remote address in the family of the application's address.
func callerOf(app string) netip.Addr {
	if netip.MustParseAddr(app).Is4() {
		return netip.MustParseAddr("198.51.100.7")
	}

	return netip.MustParseAddr("2001:db8:1::7")
}

func (h *dialedHost) dial(user int, app string, timeout time.Duration) (net.Conn, error) {
	_ = unix.Setfsuid(user) // for this thread only
	defer unix.Setfsuid(0)  //nolint:errcheck // the next step would fail

	for _, swap := range h.rules.Dialed.Swaps {
		if swap.Address.String() == app {
			dialer := &dial.Dialer{Log: slog.New(slog.DiscardHandler), Timeout: timeout}
			return dialer.AsCaller(h.t.Context(), callerOf(app), swap.entrance())
		}
	}

	return nil, errors.New("no swap for " + app)
}

func (h *dialedHost) mustNotConnect(when string, user int, apps ...string) {
	h.t.Helper()

	for _, app := range apps {
		if conn, err := h.dial(user, app, 100*time.Millisecond); err == nil {
			_ = conn.Close()
			h.t.Errorf("%s: connected to %s", when, app)
		}
	}
}

// connect returns both ends of a working connection on which the application sees both addresses.
func (h *dialedHost) connect(app string) (client net.Conn, server *net.TCPConn) {
	h.t.Helper()

	client, err := h.dial(dialedProxyUser, app, check.Timeout)
	check.NoError(h.t, err)

	server = check.Must(h.listener.AcceptTCP())
	h.t.Cleanup(func() { _, _ = client.Close(), server.Close() })

	local, _, _ := net.SplitHostPort(server.LocalAddr().String())
	remote, _, _ := net.SplitHostPort(server.RemoteAddr().String())
	if local != app || remote != callerOf(app).String() {
		h.t.Errorf("the application sees %s → %s, want %s → %s", remote, local, callerOf(app), app)
	}

	for from, to := range map[net.Conn]net.Conn{client: server, server: client} {
		check.NoError(h.t, to.SetDeadline(time.Now().Add(check.Timeout)))
		check.Must(from.Write([]byte("+")))
		check.Must(to.Read(make([]byte, 1)))
	}

	return client, server
}

func (h *dialedHost) mustNotLeak(when string, conns ...net.Conn) {
	h.t.Helper()

	if h.leaks(conns...) {
		h.t.Errorf("%s: plaintext left the host", when)
	}
}

// leaks writes to the connections, and searches the packet capture up to a datagram that is sent afterward.
func (h *dialedHost) leaks(conns ...net.Conn) (found bool) {
	h.t.Helper()

	for _, conn := range conns {
		_, _ = conn.Write([]byte("secret")) // it may have been reset
	}

	last := check.Must(net.Dial("udp", "198.51.100.7:9"))
	defer last.Close() //nolint:errcheck // a datagram socket

	check.Must(last.Write([]byte("the end")))

	for packet := make([]byte, 2048); ; {
		n, err := unix.Read(h.wire, packet)
		if errors.Is(err, unix.EINTR) {
			continue
		}

		check.NoError(h.t, err)

		found = found || bytes.Contains(packet[:n], []byte("secret"))

		if bytes.Contains(packet[:n], []byte("the end")) {
			return found
		}
	}
}

func TestApplicationSeesTheDialedAddress(t *testing.T) {
	t.Parallel()

	h := newDialedHost(t)
	h.connect("192.0.2.2")
	h.connect("2001:db8::2")
	h.mustNotConnect("as another user", dialedOtherUser, "192.0.2.2", "2001:db8::2")

	h.mustNotConnect("while the floating address is elsewhere", dialedProxyUser, "192.0.2.100", "2001:db8::100")
	h.addAddresses("192.0.2.100", "2001:db8::100")

	client4, server4 := h.connect("192.0.2.100")
	client6, server6 := h.connect("2001:db8::100")
	h.run("ip address delete 192.0.2.100/24 dev eth0; ip address delete 2001:db8::100/64 dev eth0")
	h.mustNotLeak("after the floating address has left", client4, server4, client6, server6)

	h.run("echo 2 >/proc/sys/net/ipv4/tcp_syncookies") // use them for every connection
	_, server4 = h.connect("192.0.2.2")
	_, server6 = h.connect("2001:db8::2")
	h.run("nft flush ruleset")
	h.mustNotLeak("with SYN cookies", server4, server6)
}

func TestNoReplyLeavesInPlaintext(t *testing.T) {
	t.Parallel()

	for name, damage := range map[string]func(*dialedHost){
		"after a flush":             func(h *dialedHost) { h.run("nft flush ruleset") },
		"without the routing rules": func(h *dialedHost) { check.NoError(h.t, removeRoutes()) },
		"without the sysctl":        func(h *dialedHost) { check.NoError(h.t, setInheritMarks(false)) },
		"after capture off":         func(h *dialedHost) { check.NoError(h.t, clean(netns.Namespace{})) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			h := newDialedHost(t)
			client4, server4 := h.connect("192.0.2.2")
			client6, server6 := h.connect("2001:db8::2")

			damage(h)
			h.mustNotLeak(name, server4, server6, client4, client6)
			h.mustNotConnect(name, dialedProxyUser, "192.0.2.2", "2001:db8::2")
		})
	}
}

// TestPacketCaptureSeesLeaks is the control for TestNoReplyLeavesInPlaintext.
func TestPacketCaptureSeesLeaks(t *testing.T) {
	t.Parallel()

	h := newDialedHost(t)
	_, server4 := h.connect("192.0.2.2")
	_, server6 := h.connect("2001:db8::2")

	h.run("nft flush ruleset")
	check.NoError(t, removeRoutes())

	if !h.leaks(server4) || !h.leaks(server6) {
		t.Error("no reply was captured, even without any rules")
	}
}

func TestMarkSettingIsRestored(t *testing.T) {
	t.Parallel()

	h := newDialedHost(t)

	var next Rules
	next.settleDialed(h.rules, "")
	check.NoError(t, next.keepMarkSetting(h.rules))

	if inheritsMarks() || !next.Dialed.Confined {
		t.Errorf("without swaps, the sysctl is %t, and the routing rules are %t", inheritsMarks(), next.Dialed.Confined)
	}

	check.NoError(t, setInheritMarks(true))
	h.rules.settleDialed(&next, "")
	check.NoError(t, Rules{}.keepMarkSetting(h.rules))

	if !inheritsMarks() {
		t.Error("the operator's own setting was turned off")
	}

	h.run("ip rule add fwmark 1 lookup 100; ip route add local default dev lo table 100")

	if markObstacle() == "" {
		t.Error("a transparent proxy is no obstacle")
	}

	h.run("ip route flush table 100; ip route add default dev lo table 100")

	if markObstacle() == "" {
		t.Error("a second uplink for marked packets is no obstacle")
	}
}

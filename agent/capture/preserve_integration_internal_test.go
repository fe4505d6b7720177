//go:build integration && linux

package capture

import (
	"log/slog"
	"net"
	"net/netip"
	"os"
	"runtime"
	"slices"
	"testing"
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/proxy/dial"
	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/tests/testutil/check"
)

// TestApplicationSeesTheCaller runs the proxy's dialer against the real rules, in a new network namespace that has only a loopback interface.
func TestApplicationSeesTheCaller(t *testing.T) {
	t.Parallel()
	if os.Geteuid() != 0 {
		t.Fatal("this test needs root")
	}
	const proxyUser, otherUser = 61010, 61011
	runtime.LockOSThread() // never unlocked: the thread ends with the test, and so does its network
	check.NoError(t, unix.Unshare(unix.CLONE_NEWNET))
	check.NoError(t, netlink.LinkSetUp(&netlink.Device{LinkAttrs: netlink.LinkAttrs{Index: loopbackLink}}))
	callers := []netip.Addr{netip.MustParseAddr("192.0.2.7"), netip.MustParseAddr("2001:db8::7")}
	r := Rules{
		Ranges:    []netip.Prefix{netip.MustParsePrefix("240.0.0.0/4"), netip.MustParsePrefix("fd00:1::/96")},
		Preserved: []netip.AddrPort{netip.MustParseAddrPort("127.0.0.1:6379"), netip.MustParseAddrPort("[::1]:6379")},
		Trusted:   []uint32{0, proxyUser},
	}
	listener, err := net.ListenTCP("tcp", &net.TCPAddr{Port: 6379}) // on all addresses, so it would also accept untranslated connections
	check.NoError(t, err)
	t.Cleanup(func() { _ = listener.Close() })
	check.NoError(t, listener.SetDeadline(time.Now().Add(check.Timeout)))
	connect := func(user, i int, timeout time.Duration) (*sock.Conn, error) {
		_ = unix.Setfsuid(user) // for this thread only
		defer unix.Setfsuid(0)  //nolint:errcheck // the next step would fail
		return (&dial.Dialer{Log: slog.New(slog.DiscardHandler), Timeout: timeout}).AsCaller(t.Context(), callers[i], r.Preserved[i])
	}
	mustFail := func(when string, user int) {
		for i := range callers {
			if c, err := connect(user, i, 100*time.Millisecond); err == nil {
				_ = c.Close()
				t.Errorf("%s: connected as %s", when, callers[i])
			}
		}
	}
	mustFail("with capture off", proxyUser)
	check.NoError(t, r.addRoutes())
	mustFail("without the table", proxyUser)
	_, err = nft(t.Context(), r.Script(0))
	check.NoError(t, err)
	mustFail("as another user", otherUser)
	for i, caller := range callers {
		client, err := connect(proxyUser, i, check.Timeout)
		check.NoError(t, err)
		server, err := listener.AcceptTCP()
		check.NoError(t, err)
		if host, _, _ := net.SplitHostPort(server.RemoteAddr().String()); host != caller.String() {
			t.Errorf("the application sees %s, want %s", host, caller)
		}
		_, err = server.Write([]byte("+"))
		check.NoError(t, err)
		check.NoError(t, client.SetDeadline(time.Now().Add(check.Timeout)))
		_, err = client.Read(make([]byte, 1))
		check.NoError(t, err)
		checkRetention(t, &r, r.Preserved[i], client, server)
	}

	before := len(check.Must(ownRules()))
	r.Preserved = r.Preserved[1:]
	check.NoError(t, r.addRoutes())
	_, wanted := r.routing()
	if after := len(check.Must(ownRules())); after != before-2 || after != len(wanted) {
		t.Errorf("removing one port left %d of %d routing rules", after, before)
	}
	check.NoError(t, removeRoutes())
	if left := check.Must(ownRules()); len(left) > 0 {
		t.Errorf("routing rules are left: %v", left)
	}
}

// checkRetention closes a swapped connection, and checks that a removed port keeps its rules exactly until then.
func checkRetention(t *testing.T, loaded *Rules, app netip.AddrPort, client *sock.Conn, server net.Conn) {
	t.Helper()

	var retention swapRetention

	now := time.Now()
	retained := func() bool {
		var next Rules

		now = now.Add(retentionInterval)
		retention.extend(&next, loaded, now)

		return slices.Contains(next.Preserved, app)
	}

	check.NoError(t, client.CloseWrite())

	for range 2 {
		if !retained() {
			t.Errorf("%s lost its rules during a half-closed session", app)
		}
	}

	_, _ = client.Close(), server.Close()
	check.Eventually(t, "the rules are dropped", func() bool { return !retained() })
}

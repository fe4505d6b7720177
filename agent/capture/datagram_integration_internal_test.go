//go:build integration && linux

package capture

import (
	"errors"
	"net"
	"net/netip"
	"os"
	"regexp"
	"runtime"
	"syscall"
	"testing"
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

// The kernel gives the port of a closed socket to the next one, which may ask another port of the same service.
func TestAnswersComeFromThePortThatWasAsked(t *testing.T) {
	t.Parallel()
	if os.Geteuid() != 0 {
		t.Fatal("this test needs root, because only root's rules may change a packet")
	}
	check := func(errs ...error) {
		t.Helper()
		if err := errors.Join(errs...); err != nil {
			t.Fatal(err)
		}
	}
	runtime.LockOSThread() // for good: the thread ends with the test, and so does its network
	check(unix.Unshare(unix.CLONE_NEWNET))
	check(netlink.LinkSetUp(&netlink.Device{LinkAttrs: netlink.LinkAttrs{Index: loopbackLink}}))
	r := Rules{Ranges: []netip.Prefix{netip.MustParsePrefix("240.0.0.0/4"), netip.MustParsePrefix("fd00:1::/96")}, Callers: []Caller{{Port: 15100}}}
	_, err := nft(t.Context(), r.Script(0))
	check(err, r.addRoutes())
	transparent := net.ListenConfig{Control: func(_, _ string, c syscall.RawConn) error {
		return c.Control(func(fd uintptr) { _ = unix.SetsockoptInt(int(fd), unix.SOL_IP, unix.IP_TRANSPARENT, 1) }) // or the next step fails
	}}
	listen := func(a netip.Addr, port uint16) net.PacketConn {
		c, err := transparent.ListenPacket(t.Context(), "udp", netip.AddrPortFrom(a, port).String())
		check(err)
		t.Cleanup(func() { _ = c.Close() })
		check(c.SetDeadline(time.Now().Add(time.Minute)))
		return c
	}
	for _, p := range r.Ranges {
		service, buffer := p.Addr().Next(), make([]byte, 1)
		client, proxyIn, proxyOut := listen(loopback(service), 0), listen(loopback(service), 15100), listen(service, 15100)
		for _, port := range []uint16{1812, 1812, 1813, 1813, 53} {
			asked := net.UDPAddrFromAddrPort(netip.AddrPortFrom(service, port))
			_, err := client.WriteTo(buffer, asked)
			check(err)
			_, sender, err := proxyIn.ReadFrom(buffer)
			check(err)
			_, err = proxyOut.WriteTo(buffer, sender)
			check(err)
			if _, from, err := client.ReadFrom(buffer); err != nil || from.String() != asked.String() {
				t.Errorf("%s was asked, and %v answers: %v", asked, from, err)
			}
		}
	}
	// A client that has only listened for four minutes.
	_, err = nft(t.Context(), "add element "+table+" ports_ip { 240.0.0.2 . 9 timeout 5m expires 1m : 53 }\n")
	check(err)
	_, err = listen(netip.MustParseAddr("240.0.0.2"), 15100).WriteTo(nil, &net.UDPAddr{IP: net.IPv4(127, 0, 0, 1), Port: 9})
	check(err)
	if noted, err := nft(t.Context(), "list map "+table+" ports_ip\n"); !regexp.MustCompile(`240.0.0.2 \. 9 [^:]*expires [45]m`).MatchString(noted) {
		t.Errorf("an answer doesn't keep its port: %v\n%s", err, noted)
	}
}

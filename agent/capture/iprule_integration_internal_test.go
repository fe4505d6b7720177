//go:build integration && linux

package capture

import (
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/agent/netns"
	"github.com/meshd/meshd/proxy/dial"
	"github.com/meshd/meshd/tests/testutil/check"
)

// Other programs' rules. "both" runs ip for each family. Table 100 stands in for a second uplink or a tunnel.
const (
	sourceRouting = "ip rule add from 192.0.2.2 table 100; ip -6 rule add from 2001:db8::2 table 100"
	wgQuickUp     = "both rule add not fwmark 51820 table 100; both rule add table main suppress_prefixlength 0"
	wgQuickDown   = "both rule delete table 100; both rule delete table main suppress_prefixlength 0"
	localLast     = "both rule add pref 32765 table local; both rule delete pref 0"
)

// routedHost is a dialedHost that has every kind of IP rule that capture uses.
type routedHost struct{ *dialedHost }

func newRoutedHost(t *testing.T) routedHost {
	t.Helper()
	t.Parallel()

	h := routedHost{newDialedHost(t)}
	h.rules.Preserved = []netip.AddrPort{netip.MustParseAddrPort("127.0.0.1:5432"), netip.MustParseAddrPort("[::1]:5432")}
	h.rules.Dialed.Ports = []DialedPort{{
		Local:  h.rules.Preserved[0],
		Listed: []netip.Addr{netip.MustParseAddr("192.0.2.2"), netip.MustParseAddr("2001:db8::2")},
	}}
	check.Must(new(network).keep(t.Context(), h.rules, 0))
	h.configure("both route add default dev eth0 table 100")

	return h
}

func (h routedHost) configure(script string) {
	h.t.Helper()
	h.run(`both() { ip -4 "$@"; ip -6 "$@"; }; ` + script)
}

func foreignRules() []ipRule {
	return slices.DeleteFunc(check.Must(listIPRules()), func(r ipRule) bool { return r.owner == routeProtocol })
}

// repair reconciles the rules, and returns the priority of our first one.
func (h routedHost) repair() (first uint32) {
	h.t.Helper()

	before := foreignRules()
	check.NoError(h.t, h.rules.addRoutes())

	if after := foreignRules(); !slices.Equal(before, after) {
		h.t.Errorf("the other programs' rules changed from %v to %v", before, after)
	}

	own := check.Must(ownRules())
	if _, wanted := h.rules.routing(); len(own) != len(wanted) {
		h.t.Fatalf("got the rules %v, want %d", own, len(wanted))
	}

	first = own[0].priority
	for _, rule := range own {
		first = min(first, rule.priority)
	}

	return first
}

// connectAll checks the routes to virtual addresses, and returns both ends of every kind of swapped connection.
func (h routedHost) connectAll() (conns []net.Conn) {
	h.t.Helper()
	h.run(`ip route get 240.0.0.1 | grep "table 7443"; ip route get 240.0.0.1 from 127.0.0.1 | grep "table 7443"
		ip route get fd00:1::1 | grep "table 7443"; ip route get fd00:1::1 ipproto udp | grep "table 7444"
		ip route get fd00:1::1 from 2001:db8::2 | grep eth0`)

	for _, app := range []string{"192.0.2.2", "2001:db8::2"} {
		client, server := h.connect(app)
		conns = append(conns, server, client)
	}

	for _, app := range h.rules.Preserved {
		dialer := &dial.Dialer{Log: slog.New(slog.DiscardHandler), Timeout: check.Timeout}
		client, err := dialer.AsCaller(h.t.Context(), callerOf(app.Addr().String()), app)
		check.NoError(h.t, err)

		server := check.Must(h.listener.AcceptTCP())
		h.t.Cleanup(func() { _, _ = client.Close(), server.Close() })
		conns = append(conns, server, client)
	}

	return conns
}

func TestIPRulesMoveAheadOnlyWhenShadowed(t *testing.T) {
	t.Parallel()

	for name, test := range map[string]struct {
		script string
		first  uint32
	}{
		"source routing":       {sourceRouting, 736},
		"only IPv6":            {"ip -6 rule add from 2001:db8::/64 table 100 pref 500", 497},
		"wg-quick":             {wgQuickUp, 736},
		"kill switch":          {"both rule add ipproto tcp prohibit pref 300", 297},
		"among ours":           {"both rule add table 100 pref 744", 737},
		"jump over ours":       {"both rule add goto 32766 pref 600", 597},
		"jump over moved ones": {"both rule add table 100 pref 700; both rule add goto 700 pref 600", 597},
		"next to the floor":    {"ip rule add from 192.0.2.2 table 100 pref 101", minPriority},
		"local table last":     {localLast, firstPriority},
		"local table at 100":   {"both rule add pref 100 table local; both rule delete pref 0", firstPriority},
		"VRF":                  {"both rule add l3mdev; both rule add l3mdev unreachable pref 50", firstPriority},
		"later rule":           {"both rule add table 100 pref 5270", firstPriority},
		"Tailscale's marks":    {"both rule add fwmark 0x80000/0xff0000 unreachable", firstPriority},
		"other interfaces":     {"both rule add iif eth0 table 100; both rule add oif eth0 table 100", firstPriority},
		"only forwarding":      {"both rule add not iif lo table 100", firstPriority},
		"other source":         {"ip rule add from 203.0.113.0/24 table 100", firstPriority},
		"other port":           {"ip rule add from 192.0.2.2 sport 22 table 100", firstPriority},
		"other protocol":       {"ip rule add from 192.0.2.2 ipproto udp table 100", firstPriority},
		"multicast":            {"ip rule add to 224.0.0.0/4 table 100", firstPriority},
		"short jump":           {"both rule add nop pref 700; both rule add goto 700 pref 600", firstPriority},
		"unused address":       {"ip rule add from 192.0.2.100 table 100 pref 100", firstPriority},
		"empty table":          {"both rule add table 200 pref 50", firstPriority},
		"suppressed route":     {"both rule add table 100 suppress_prefixlength 0 pref 50", firstPriority},
	} {
		t.Run(name, func(t *testing.T) {
			h := newRoutedHost(t)
			h.configure(test.script)

			for range 2 {
				if first := h.repair(); first != test.first {
					t.Errorf("our rules start at %d, want %d", first, test.first)
				}
			}

			if conflicts := check.Must(h.rules.conflictingIPRules()); len(conflicts) > 0 {
				t.Errorf("got the conflicts %q", conflicts)
			}

			h.connectAll()
		})
	}
}

func TestIPRulesDoNotRatchet(t *testing.T) {
	h := newRoutedHost(t)
	h.configure(sourceRouting)
	before := h.repair()

	for restart := range 5 {
		h.configure(wgQuickUp)
		h.repair()
		h.configure(wgQuickDown + ";" + wgQuickUp) // too fast for the agent
		h.repair()
		h.connectAll()
		h.configure(wgQuickDown)

		if first := h.repair(); first != before {
			t.Fatalf("after restart %d, our rules start at %d, want %d", restart, first, before)
		}
	}
}

func TestIPRulesAreAddedBeforeDeleted(t *testing.T) {
	h := newRoutedHost(t)
	h.configure(wgQuickUp)

	events := check.Must(nl.Subscribe(unix.NETLINK_ROUTE, unix.RTNLGRP_IPV4_RULE, unix.RTNLGRP_IPV6_RULE))
	defer events.Close()

	check.NoError(t, events.SetReceiveTimeout(&unix.Timeval{Sec: 10}))
	h.repair()
	h.repair() // must change nothing
	h.configure("ip rule add nop")

	count := len(check.Must(ownRules()))
	added, deleted := []uint16{unix.RTM_NEWRULE}, []uint16{unix.RTM_DELRULE}
	want := slices.Concat(slices.Repeat(added, count), slices.Repeat(deleted, count), added)

	for i, kind := range want {
		messages, _, err := events.Receive()
		check.NoError(t, err)

		if got := messages[0].Header.Type; got != kind {
			t.Fatalf("change %d has the type %d, want %d", i, got, kind)
		}
	}
}

func TestIPRuleChangesAreSignaled(t *testing.T) {
	h := newRoutedHost(t)

	var watch ipRuleWatch
	watch.start(t.Context())
	defer watch.stop()

	for _, change := range []string{"ip rule add table 100", "ip -6 rule add table 100", "ip rule delete table 100"} {
		h.configure(change)

		select {
		case <-watch.changed:
		case <-time.After(check.Timeout):
			t.Fatalf("no signal after %s", change)
		}
	}
}

func TestIPRulesStopAtTheFloor(t *testing.T) {
	h := newRoutedHost(t)
	h.configure("ip rule add from 192.0.2.2 table 100 pref 100; ip -6 rule add blackhole pref 20")

	if first := h.repair(); first != firstPriority {
		t.Errorf("our rules moved to %d, which doesn't help", first)
	}

	const want = "IPv4 rule 100 (lookup 100), IPv6 rule 20"
	if got := strings.Join(check.Must(h.rules.conflictingIPRules()), ", "); got != want {
		t.Errorf("got the conflicts %q, want %q", got, want)
	}

	h.mustNotConnect("behind the other rules", dialedProxyUser, "192.0.2.2", "2001:db8::2")
}

func TestShadowedIPRulesLeakNothing(t *testing.T) {
	t.Parallel()

	shadows := map[string]string{
		"source routing": sourceRouting,
		"wg-quick":       wgQuickUp,
		"before local":   localLast + "; both rule add table 100 pref 500",
		"below floor":    "both rule add table 100 pref 50",
	}

	for shadow, script := range shadows {
		for event, happen := range map[string]func() error{
			"no repair":       func() error { return nil },
			"conntrack flush": func() error { return netlink.ConntrackTableFlush(netlink.ConntrackTable) },
		} {
			t.Run(fmt.Sprint(shadow, ", ", event), func(t *testing.T) {
				h := newRoutedHost(t)
				conns := h.connectAll()

				h.configure(script)
				check.NoError(t, happen())
				h.mustNotLeak(event, conns...)
			})
		}
	}
}

func TestShadowedRedirectLeaksNothing(t *testing.T) {
	h := newRoutedHost(t)
	h.rules.Callers = []Caller{{Port: 5432}} // the listener stands in for the proxy
	h.rules.Preserved = nil
	h.rules.Instances = []netip.AddrPort{
		netip.MustParseAddrPort("198.51.100.7:80"), netip.MustParseAddrPort("[2001:db8:1::7]:80"),
	}
	check.Must(new(network).keep(t.Context(), h.rules, 0))

	var conns []net.Conn
	for _, instance := range h.rules.Instances {
		client := check.Must(net.DialTCP("tcp", nil, net.TCPAddrFromAddrPort(instance)))
		server := check.Must(h.listener.AcceptTCP())
		t.Cleanup(func() { _, _ = client.Close(), server.Close() })
		conns = append(conns, client, server)
	}

	h.configure(localLast + "; both rule add table 100 pref 500")
	h.mustNotLeak("with a rule ahead of the local table", conns...)
}

func TestShadowedCaptureTurnsOffWithoutLeaks(t *testing.T) {
	t.Parallel()

	for _, priority := range []string{"500", "50"} {
		t.Run(priority, func(t *testing.T) {
			h := newRoutedHost(t)
			_, server4 := h.connect("192.0.2.2")
			_, server6 := h.connect("2001:db8::2")

			h.configure("both rule add table 100 pref " + priority)
			h.repair()
			before := foreignRules()

			check.NoError(t, withoutMarkedSockets(func() error {
				check.NoError(t, removeRoutes())
				check.NoError(t, removeTable())
				h.mustNotLeak("while capture is turned off", server4, server6)

				return nil
			}))

			_, _ = server4.SetLinger(0), server6.SetLinger(0)
			_, _ = server4.Close(), server6.Close()
			check.NoError(t, clean(netns.Namespace{}))

			if left := check.Must(listIPRules()); !slices.Equal(left, before) {
				t.Errorf("got the rules %v, want %v", left, before)
			}
		})
	}
}

//go:build integration

package capture_test

import (
	"net/netip"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/catalog"
)

// TestKernelTakesTheRules loads them in a network of their own, twice, and then what nft lists:
// operators save that as their firewall, which must still load.
func TestKernelTakesTheRules(t *testing.T) {
	t.Parallel()
	if os.Geteuid() != 0 {
		t.Fatal("this test needs root")
	}
	ranges := catalog.VirtualRanges{}.WithDefaults("mesh")
	full := capture.Rules{
		Ranges:    []netip.Prefix{ranges.IPv4, ranges.IPv6},
		Instances: []netip.AddrPort{netip.MustParseAddrPort("192.0.2.1:80"), netip.MustParseAddrPort("192.0.2.2:80"), netip.MustParseAddrPort("[2001:db8::1]:80")},
		Callers: []capture.Caller{ // nft lists a set of one as a plain value
			{Service: catalog.Name{Namespace: strings.Repeat("n", 63), Name: strings.Repeat("s", 63)}, Port: 15100, EgressPorts: []uint16{80, 443}},
			{Match: capture.Match{User: 1000}, Port: 15101},
		},
		Protected: []capture.Protected{
			{Transport: "udp", Port: 80, Permissive: time.Date(9999, 1, 1, 0, 0, 0, 0, time.UTC)},
			{Transport: "udp", Port: 80, Permissive: time.Date(1900, 1, 1, 0, 0, 0, 0, time.UTC)},
		},
		Preserved: []netip.AddrPort{netip.MustParseAddrPort("127.0.0.1:6379"), netip.MustParseAddrPort("[::1]:6379")},
		SSH:       []uint16{22, 2222}, Trusted: []uint32{0, 0, 99}, ExcludedUsers: []uint32{77, 78},
	}
	for i, text := range []string{"192.0.2.1", "2001:db8::1", "2001:db8::2"} {
		swap := capture.Swap{Local: full.Preserved[0], Address: netip.MustParseAddr(text), Selector: uint16(61000 + i)}
		full.Dialed.Swaps = append(full.Dialed.Swaps, swap)
	}
	for _, text := range []string{"10.0.0.0/8", "10.0.0.0/8", "10.1.0.0/16", "11.0.0.0/8", "::/0"} {
		full.ExcludedAddresses = append(full.ExcludedAddresses, netip.MustParsePrefix(text))
	}
	full.Held = append([]netip.AddrPort{netip.MustParseAddrPort("192.0.2.1:5432")}, full.Instances...)
	rootless := full
	rootless.OneWay, rootless.NoHold = true, true
	cases := map[string]string{rootless.Script(24 * time.Hour): "-rn", capture.Rules{Ranges: full.Ranges[:1]}.Script(1): "-rn", full.Script(0): "-n"}
	for script, namespaces := range cases {
		cmd := exec.CommandContext(t.Context(), "unshare", namespaces, "sh", "-ec",
			"PATH=$PATH:/usr/sbin; cat >rules; nft -f rules; nft -f rules; nft list ruleset >saved; nft flush ruleset; nft -f saved")
		cmd.Dir, cmd.Stdin = t.TempDir(), strings.NewReader(script)
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Errorf("%v\n%s", err, out)
		}
	}
}

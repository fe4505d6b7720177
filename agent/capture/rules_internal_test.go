package capture

import (
	"net/netip"
	"testing"
)

// Each DNS query asks, and the collection of its garbage is what delays answers.
func TestVirtualMakesNoGarbage(t *testing.T) {
	r := Rules{Ranges: []netip.Prefix{netip.MustParsePrefix("240.0.0.0/4")}, ExcludedAddresses: []netip.Prefix{netip.MustParsePrefix("241.0.0.0/8")}}
	for text, want := range map[string]bool{"240.0.0.1": true, "241.0.0.1": false, "255.255.255.255": false, "10.0.0.1": false} {
		a, got := netip.MustParseAddr(text), false
		if allocs := testing.AllocsPerRun(10, func() { got = r.virtual(a) }); allocs > 0 || got != want {
			t.Errorf("%s: %t, with %v allocations", a, got, allocs)
		}
	}
}

package dns

import (
	"net/netip"
	"slices"
	"testing"
)

func TestOneQueryRetestsAFailedRecursor(t *testing.T) {
	t.Parallel()

	dead, live := netip.MustParseAddrPort("192.0.2.1:53"), netip.MustParseAddrPort("192.0.2.2:53")
	recursors := []netip.AddrPort{dead, live}

	var d boundServer
	d.preferred.Store(&preference{recursor: live}) // expired

	if got, retests := d.order(recursors); retests != 1 || !slices.Equal(got, []netip.AddrPort{dead, live, dead}) {
		t.Errorf("first query: %v with %d retests", got, retests)
	}

	if got, retests := d.order(recursors); retests != 0 || !slices.Equal(got, []netip.AddrPort{live, dead}) {
		t.Errorf("second query: %v with %d retests", got, retests)
	}
}

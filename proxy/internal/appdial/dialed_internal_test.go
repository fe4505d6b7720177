package appdial

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/meshd/meshd/proxy"
)

// fixedHost is a host with the given addresses. The first IPv4 address is the source for all the others.
type fixedHost []netip.Addr

func (h fixedHost) has(address netip.Addr, _ bool) bool { return slices.Contains(h, address) }

func (h fixedHost) sourceFor(address netip.Addr) netip.Addr {
	if address.Is4() {
		return h[0]
	}

	return address
}

func parseAddresses(text string) (all []netip.Addr) {
	for field := range strings.FieldsSeq(text) {
		all = append(all, netip.MustParseAddr(field))
	}

	return all
}

func TestDialedSource(t *testing.T) {
	t.Parallel()

	// The link arrives at 10.0.0.2. Another host has 10.0.0.9.
	host := fixedHost(parseAddresses("10.0.0.2 10.0.0.3 10.0.0.4 fd00::2 127.0.0.1"))

	for name, tt := range map[string]struct {
		remote, dialed, relayed, listed, defined string
		noRules, mustSwap                        bool
		want                                     string
	}{
		"listed":                {dialed: "10.0.0.3:80", want: "10.0.0.1 → 10.0.0.3"},
		"not listed":            {dialed: "10.0.0.4:80", want: "10.0.0.1 → 10.0.0.2"},
		"not local":             {dialed: "10.0.0.9:80", want: "10.0.0.1 → 10.0.0.2"},
		"another port":          {dialed: "10.0.0.3:22", want: "10.0.0.1 → 10.0.0.2"},
		"loopback":              {dialed: "127.0.0.1:80", listed: "127.0.0.1 10.0.0.3", want: "10.0.0.1 → 10.0.0.3"},
		"no dialed address":     {listed: "10.0.0.9 10.0.0.3", want: "10.0.0.1 → 10.0.0.3"},
		"none is local":         {listed: "10.0.0.9", want: "10.0.0.1 → 10.0.0.2"},
		"not listed yet":        {dialed: "10.0.0.3:80", listed: " ", want: "10.0.0.1 → 10.0.0.2"},
		"not routed":            {listed: " ", want: "10.0.0.1 → 127.0.0.1"},
		"real address":          {defined: "10.0.0.3:80", want: "10.0.0.1 → 10.0.0.3"},
		"second real address":   {defined: "10.0.0.3:80", dialed: "10.0.0.2:80", want: "10.0.0.1 → 10.0.0.2"},
		"IPv6":                  {remote: "fd00::1", dialed: "[fd00::2]:80", want: "fd00::1 → fd00::2"},
		"IPv6 over IPv4":        {dialed: "[fd00::2]:80", want: "10.0.0.1 → 10.0.0.2"},
		"only IPv6 over IPv4":   {dialed: "[fd00::2]:80", listed: "fd00::2", want: "100::1 → fd00::2"},
		"same host":             {remote: "10.0.0.2", dialed: "10.0.0.2:80", want: "10.0.0.2 → 10.0.0.2"},
		"same host, secondary":  {remote: "10.0.0.2", dialed: "10.0.0.3:80", want: "10.0.0.2 → 10.0.0.3"},
		"same host, IPv6":       {remote: "10.0.0.2", dialed: "[fd00::2]:80", want: "fd00::2 → fd00::2"},
		"gateway's client":      {relayed: "2001:db8::1", want: "2001:db8::1 → fd00::2"},
		"gateway on loopback":   {remote: "127.0.0.1", relayed: "127.0.0.1", want: "192.0.0.8 → 10.0.0.2"},
		"no rules":              {dialed: "10.0.0.3:80", noRules: true, want: "10.0.0.3 → 10.0.0.3"},
		"no rules, no fallback": {dialed: "10.0.0.3:80", noRules: true, mustSwap: true, want: "10.0.0.1 → 127.0.0.1"},
	} {
		from := Origin{Remote: netip.MustParseAddr(cmp.Or(tt.remote, "10.0.0.1")), Local: host[0]}
		from.Dialed, _ = netip.ParseAddrPort(tt.dialed)
		from.Relayed, _ = netip.ParseAddr(tt.relayed)

		addresses := proxy.DialedAddresses{Listed: parseAddresses(cmp.Or(tt.listed, "10.0.0.9 10.0.0.3 10.0.0.2 fd00::2"))}
		if !tt.noRules {
			addresses.Selectors = map[netip.Addr]uint16{host[0]: 61000, host[1]: 61001, host[2]: 61002, host[3]: 61003}
		}

		port := stagedPort{Address: netip.MustParseAddrPort(cmp.Or(tt.defined, "127.0.0.1:80")), canSwap: true, mustSwap: tt.mustSwap}
		pools := &CallerPools{stagedPort: port, dialed: &dialedPort{stagedPort: port, DialedAddresses: addresses, host: host}}

		source := pools.Source(from, true)
		if got := fmt.Sprint(source.shown, " → ", source.app.Addr()); got != tt.want {
			t.Errorf("%s: the application sees %s, want %s", name, got, tt.want)
		}

		if source.Swapped != (source.shown != source.app.Addr()) || source.Swapped && !source.entrance().Addr().IsLoopback() {
			t.Errorf("%s: %+v could leave the host", name, source)
		}
	}
}

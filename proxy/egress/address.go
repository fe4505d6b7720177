package egress

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/internal/netguard"
)

// ErrAddress is wrapped if a host has no address that may be dialed.
var ErrAddress = errors.New("refused address")

var (
	// reserved are neither private nor on the internet (RFC 6890), or hide an IPv4 address: Teredo and 6to4.
	reserved = prefixes("0.0.0.0/8", "100.64.0.0/10", "192.0.0.0/24", "198.18.0.0/15", "240.0.0.0/4", "2001::/32", "2002::/16")
	public6  = netip.MustParsePrefix("2000::/3")
)

func prefixes(texts ...string) (all []netip.Prefix) {
	for _, text := range texts {
		all = append(all, netip.MustParsePrefix(text))
	}
	return all
}

func within(ranges []netip.Prefix, a netip.Addr) bool {
	return slices.ContainsFunc(ranges, func(r netip.Prefix) bool { return r.Contains(a) })
}

// Usable returns those of a host's addresses that the rule lets this machine dial, or an
// error if there is none. own are the machine's addresses.
func (r *Rule) Usable(found, own []netip.Addr) (usable []netip.Addr, err error) {
	for _, a := range found {
		if what := r.objection(a, own); what == "" {
			usable = append(usable, a)
		} else {
			err = fmt.Errorf("%w: %s is %s; if that is meant, list it in the addresses of egress %q", ErrAddress, a, what, r.Name)
		}
	}
	if len(usable) > 0 {
		return usable, nil
	}
	return nil, err
}

// objection says what is wrong with an address. A listed range opens private addresses only:
// who lists 10.0.0.0/8 doesn't think of the host itself.
func (r *Rule) objection(a netip.Addr, own []netip.Addr) string {
	a = netguard.Canonical(a)
	switch {
	case slices.Contains(r.listed, netip.PrefixFrom(a, a.BitLen())):
		return ""
	case a.IsLoopback() || a.IsUnspecified() || slices.Contains(own, a):
		return "this host's own"
	case !a.IsGlobalUnicast() || netguard.Restricted(a):
		return "link-local, multicast or a cloud metadata service"
	case within(r.listed, a):
		return ""
	case a.IsPrivate() || within(reserved, a) || a.Is6() && !public6.Contains(a):
		return "private"
	default:
		return ""
	}
}

// Own knows the addresses of this machine as they were a second ago at most. The zero value is ready.
type Own struct {
	mu    sync.Mutex
	asked time.Time
	all   []netip.Addr
}

// Addresses returns them. The caller must not change them.
func (o *Own) Addresses() ([]netip.Addr, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if time.Since(o.asked) < time.Second {
		return o.all, nil
	}
	found, err := net.InterfaceAddrs()
	if err != nil {
		return nil, fmt.Errorf("list the addresses of this host: %w", err)
	}
	o.asked, o.all = time.Now(), nil
	for _, one := range found {
		if p, err := netip.ParsePrefix(one.String()); err == nil {
			o.all = append(o.all, p.Addr())
		}
	}
	return o.all, nil
}

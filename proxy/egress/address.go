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
var ErrAddress = errors.New("address not allowed")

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

// Usable returns the addresses in found that the rule allows this host to dial, or an
// error if there are none. own lists this host's addresses.
func (r *Rule) Usable(found, own []netip.Addr) (usable []netip.Addr, err error) {
	for _, a := range found {
		if what := r.denyReason(a, own); what == "" {
			usable = append(usable, a)
		} else {
			err = fmt.Errorf("%w: %s is %s; to allow it, add it to the addresses of egress rule %q", ErrAddress, a, what, r.Name)
		}
	}
	if len(usable) > 0 {
		return usable, nil
	}
	return nil, err
}

// denyReason returns why an address is not allowed, or "". A listed range unlocks only private
// addresses: someone who lists 10.0.0.0/8 doesn't mean to include the host itself.
func (r *Rule) denyReason(a netip.Addr, own []netip.Addr) string {
	a = netguard.Canonical(a)
	switch {
	case slices.Contains(r.listed, netip.PrefixFrom(a, a.BitLen())):
		return ""
	case a.IsLoopback() || a.IsUnspecified() || slices.Contains(own, a):
		return "one of this host's own addresses"
	case !a.IsGlobalUnicast() || netguard.Restricted(a):
		return "a link-local, multicast or cloud metadata address"
	case within(r.listed, a):
		return ""
	case a.IsPrivate() || within(reserved, a) || a.Is6() && !public6.Contains(a):
		return "a private address"
	default:
		return ""
	}
}

// LocalAddresses caches this host's IP addresses for up to one second. The zero value is ready to use.
type LocalAddresses struct {
	mu    sync.Mutex
	asked time.Time
	all   []netip.Addr
}

// Addresses returns the host's addresses. The caller must not modify the slice.
func (o *LocalAddresses) Addresses() ([]netip.Addr, error) { return o.within(time.Second) }

// Recent is like Addresses, but its result is at most 20 ms old.
func (o *LocalAddresses) Recent() ([]netip.Addr, error) { return o.within(20 * time.Millisecond) }

func (o *LocalAddresses) within(maxAge time.Duration) ([]netip.Addr, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if time.Since(o.asked) < maxAge {
		return o.all, nil
	}
	found, err := net.InterfaceAddrs()
	if err != nil {
		return nil, fmt.Errorf("list this host's addresses: %w", err)
	}
	o.asked, o.all = time.Now(), nil
	for _, one := range found {
		if p, err := netip.ParsePrefix(one.String()); err == nil {
			o.all = append(o.all, p.Addr())
		}
	}
	return o.all, nil
}

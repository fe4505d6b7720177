package capture

import (
	"fmt"
	"hash/crc32"
	"net/netip"
	"slices"

	"github.com/meshd/meshd/proxy"
)

// This file has the rules that let the proxy connect to an application's real address as a remote caller. See DESIGN.md.

const (
	// SwapMark is the packet mark of swapped connections to real addresses. The application's sockets inherit it.
	SwapMark = 0x6c000000

	// Selectors are above the default ephemeral range, where few applications listen.
	firstSelector = 61000
	selectorCount = 1<<16 - firstSelector
)

// DialedRules is the part of the host's rules that preserves dialed addresses. It is immutable once built.
type DialedRules struct {
	Ports []DialedPort `json:"ports,omitempty"`
	// Swaps includes the ones of removed ports, until their sessions have closed.
	Swaps []Swap `json:"swaps,omitempty"`
	// Confined is set from the first swap until capture is turned off, because an application's socket can outlive its session.
	// The routing rules then keep marked packets on this host.
	Confined bool `json:"confined,omitzero"`
	// InheritMarks turns on markSetting. OwnsSetting is set if it was off before, and must be restored.
	InheritMarks bool `json:"inherit_marks,omitzero"`
	OwnsSetting  bool `json:"owns_setting,omitzero"`
}

// Swap leads the proxy's connections to one real address of an application.
type Swap struct {
	// Local is the DialedPort.Local of the application. The real address has the same port.
	Local   netip.AddrPort `json:"local"`
	Address netip.Addr     `json:"address"`
	// Selector is the destination port by which the proxy chooses this swap.
	Selector uint16 `json:"selector"`
}

// Port returns the port that has a server name.
func (d DialedRules) Port(serverName string) (DialedPort, bool) {
	i := slices.IndexFunc(d.Ports, func(p DialedPort) bool { return p.ServerName == serverName })
	if i < 0 {
		return DialedPort{}, false
	}

	return d.Ports[i], true
}

// withListed returns d with the listed addresses of the next rules, which may be nil. A local address already has its swap, so the
// proxy can learn of it before callers, which must first load their own rules, are redirected to it.
func (d DialedRules) withListed(next *Rules) DialedRules {
	if next == nil {
		return d
	}

	d.Ports = slices.Clone(d.Ports)
	for i, port := range d.Ports {
		if newer, ok := next.Dialed.Port(port.ServerName); ok && newer.Enabled {
			d.Ports[i].Listed = newer.Listed
		}
	}

	return d
}

// Plan returns the values of proxy.Inbound.Dialed, by server name.
func (d DialedRules) Plan() map[string]*proxy.DialedAddresses {
	all := map[string]*proxy.DialedAddresses{}

	for _, port := range d.Ports {
		if !port.Enabled || port.KeepsCaller {
			continue
		}

		addresses := &proxy.DialedAddresses{Listed: port.Listed, Selectors: map[netip.Addr]uint16{}}
		for _, swap := range d.Swaps {
			if swap.Local == port.Local && port.Obstacle == "" {
				addresses.Selectors[swap.Address] = swap.Selector
			}
		}

		all[port.ServerName] = addresses
	}

	return all
}

func (s Swap) target() netip.AddrPort { return netip.AddrPortFrom(s.Address, s.Local.Port()) }

// entrance returns the source address and the destination port of the proxy's sockets.
func (s Swap) entrance() netip.AddrPort { return netip.AddrPortFrom(loopback(s.Address), s.Selector) }

func (s Swap) sameTarget(other Swap) bool {
	return s.Local == other.Local && s.Address == other.Address
}

func (r *Rules) addSwaps(local netip.AddrPort, addresses []netip.Addr) {
	slices.SortFunc(addresses, netip.Addr.Compare)

	for _, address := range addresses {
		swap := Swap{Local: local, Address: address}
		if r.hasFamily(address) && !slices.ContainsFunc(r.Dialed.Swaps, swap.sameTarget) {
			r.Dialed.Swaps = append(r.Dialed.Swaps, swap)
		}
	}
}

// swaps returns the usable entries of Dialed.Swaps. IPv6 may have been disabled since the rules were saved.
func (r Rules) swaps() []Swap {
	return slices.DeleteFunc(slices.Clone(r.Dialed.Swaps), func(s Swap) bool { return !r.hasFamily(s.Address) })
}

// entrances returns the source addresses and destination ports of all connections that the rules swap.
func (r Rules) entrances() []netip.AddrPort {
	all := r.preserved()
	for _, swap := range r.swaps() {
		all = append(all, swap.entrance())
	}

	return all
}

// settleDialed completes Dialed, once it has the retained swaps. last may be nil.
func (r *Rules) settleDialed(last *Rules, markObstacle string) {
	var before DialedRules
	if last != nil {
		before = last.Dialed
	}

	r.assignSelectors(before.Swaps)

	dialed := &r.Dialed
	dialed.Confined = before.Confined || len(dialed.Swaps) > 0
	dialed.InheritMarks = len(dialed.Swaps) > 0 && markObstacle == ""

	if before.InheritMarks {
		dialed.OwnsSetting = dialed.InheritMarks && before.OwnsSetting
	} else {
		dialed.OwnsSetting = dialed.InheritMarks && !inheritsMarks()
	}
}

// keepMarkSetting turns markSetting on if r needs it, or restores it if only the previous rules did. last may be nil.
func (r Rules) keepMarkSetting(last *Rules) error {
	switch {
	case r.Dialed.InheritMarks:
		return setInheritMarks(true)
	case last != nil && last.Dialed.OwnsSetting:
		return setInheritMarks(false)
	default:
		return nil
	}
}

// assignSelectors keeps each swap's selector, because the proxy may still use an older plan. For the same reason, a new swap's
// selector is a hash, rather than one that was just freed.
func (r *Rules) assignSelectors(before []Swap) {
	taken := map[uint16]bool{}
	for _, app := range r.Preserved {
		taken[app.Port()] = true
	}

	swaps := r.Dialed.Swaps
	for i := range swaps {
		swaps[i].Selector = 0

		old := slices.IndexFunc(before, swaps[i].sameTarget)
		if old >= 0 && !taken[before[old].Selector] {
			swaps[i].Selector = before[old].Selector
		}
	}

	for _, swap := range before {
		taken[swap.Selector] = true
	}

	for i := range swaps {
		if swaps[i].Selector == 0 {
			swaps[i].Selector = freeSelector(swaps[i].target(), taken)
			taken[swaps[i].Selector] = true
		}
	}

	r.Dialed.Swaps = slices.DeleteFunc(swaps, func(s Swap) bool { return s.Selector == 0 })
}

// freeSelector returns a selector that isn't taken, or 0 if there is none.
func freeSelector(target netip.AddrPort, taken map[uint16]bool) uint16 {
	start := uint16(crc32.ChecksumIEEE([]byte(target.String())) % selectorCount)

	for i := range uint16(selectorCount) {
		selector := firstSelector + (start+i)%selectorCount
		if !taken[selector] {
			return selector
		}
	}

	return 0
}

// swapFamily is the nft syntax for the swaps of one IP family.
type swapFamily struct {
	ip                 string
	loopback           netip.Addr
	targets, selectors string
}

func (s *script) swapFamilies() (all []swapFamily) {
	for _, via := range s.Via() {
		swaps := slices.DeleteFunc(s.swaps(), func(swap Swap) bool { return swap.Address.Is4() != via.Is4() })
		if len(swaps) == 0 {
			continue
		}

		all = append(all, swapFamily{
			ip:        ip(via),
			loopback:  loopback(via),
			targets:   set(swaps, func(swap Swap) any { return fmt.Sprint(swap.Address, " . ", swap.Local.Port()) }),
			selectors: set(swaps, func(swap Swap) any { return swap.Selector }),
		})
	}

	return all
}

// opening matches the first packet of a connection from the proxy's loopback address, after its destination was translated.
func (f swapFamily) opening() string {
	return fmt.Sprintf("%[1]s saddr %[2]s %[1]s daddr . tcp dport %[3]s %[4]s", f.ip, f.loopback, f.targets, opens)
}

// swapped matches both directions of the connections whose source was translated from loopback.
func (f swapFamily) swapped() string {
	return fmt.Sprintf("ct status snat ct original %s saddr %s", f.ip, f.loopback)
}

// markSwapped writes the chains that keep an application's replies to a remote address on this host.
func (s *script) markSwapped(families []swapFamily) {
	if len(families) == 0 {
		return
	}

	// After a flush, only the mark on the application's socket and the routing rule for it are left. A handshake proves both.
	s.chain("swap_verify", "filter hook output priority -190", func() {
		s.rule("tcp flags & syn == 0 accept")

		for _, f := range families {
			reply := fmt.Sprintf("%s %s saddr . tcp sport %s %s", answers, f.ip, f.targets, f.swapped())
			s.rule("%s meta mark != %#x drop", reply, SwapMark)
			s.rule(`%s oif != "lo" drop`, reply)
		}
	})

	// An IPv6 socket that is bound to the loopback interface needs a route of its own to another interface's address.
	for _, f := range families {
		if f.loopback.Is6() {
			s.chain("swap_route", "filter hook output priority -120", func() {
				s.rule("meta nfproto ipv4 accept")
				s.addresses("%s daddr %s accept", s.unswapped())
				s.rule("ip6 saddr %s tcp dport %s meta mark set %#x", f.loopback, f.selectors, SwapMark)
			})
		}
	}

	// This comes after other firewalls' chains, which may overwrite marks. With SYN cookies, the ACK's mark is the one that counts.
	s.chain("swap_mark", "filter hook input priority 200", func() {
		s.rule("ct status & snat == 0 accept")

		for _, f := range families {
			s.rule(`iif "lo" %s daddr . tcp dport %s %s meta mark set %#x`, f.ip, f.targets, f.swapped(), SwapMark)
		}
	})
}

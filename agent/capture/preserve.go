package capture

import (
	"fmt"
	"maps"
	"net/netip"
	"slices"

	"github.com/meshd/meshd/agent/source"
)

// preserve adds the ports of an instance that have preserve_caller_address, or that a stage can apply to.
func (d *derivation) preserve(s source.Service) {
	d.preserveAdoptable(s)

	if !s.Definition.PreservesCallerAddress() {
		return
	}
	def, r := s.Definition.WithDefaults(), d.network(s.Network)
	address, _ := netip.ParseAddr(def.Address) // the zero value isn't a loopback address
	address = address.Unmap().WithZone("")
	if !r.host() || !address.IsLoopback() || !r.hasFamily(address) {
		d.problem(def.Ref(), "%s rejects remote callers: preserve_caller_address requires a loopback address that is available in the host's network, but the address is %s",
			def.Ref().Short(), def.Address)
		return
	}
	for _, port := range def.Ports {
		if app := netip.AddrPortFrom(address, port.Port); port.PreserveCallerAddress && !slices.Contains(r.Preserved, app) {
			r.Preserved = append(r.Preserved, app)
		}
	}
}

// hasFamily reports whether the network supports the IP family of a.
func (r Rules) hasFamily(a netip.Addr) bool {
	return slices.ContainsFunc(r.Ranges, func(p netip.Prefix) bool { return p.Addr().Is4() == a.Is4() })
}

// preserved returns the usable entries of Preserved. IPv6 may have been disabled since the rules were saved.
func (r Rules) preserved() []netip.AddrPort {
	return slices.DeleteFunc(slices.Clone(r.Preserved), func(app netip.AddrPort) bool { return !r.hasFamily(app.Addr()) })
}

// portsAt is a loopback address with the ports that are swapped there.
type portsAt struct {
	address netip.Addr
	ports   []uint16
}

// opening matches the first packet of a connection from the address to one of the ports.
func (p portsAt) opening() string {
	return fmt.Sprintf("%s saddr %s tcp dport %s %s", ip(p.address), p.address, list(p.ports), opens)
}

func (r Rules) preservedByAddress() (all []portsAt) {
	ports := map[netip.Addr][]uint16{}
	for _, app := range r.preserved() {
		ports[app.Addr()] = append(ports[app.Addr()], app.Port())
	}

	for _, address := range slices.SortedFunc(maps.Keys(ports), netip.Addr.Compare) {
		all = append(all, portsAt{address, ports[address]})
	}

	return all
}

// swapAddresses writes the chains that swap the source and destination of the connections made by dial.Dialer.AsCaller. Only trusted
// users get the swap, because it lets them choose the address that the application sees.
func (s *script) swapAddresses() {
	apps, families, trusted := s.preservedByAddress(), s.swapFamilies(), list(s.Trusted)
	if len(apps)+len(families) == 0 {
		return
	}
	s.chain("swap_destination", "nat hook output priority -115", func() { // before capture: the caller may be a listed instance
		s.rule("ip saddr != 127.0.0.0/8 accept")
		s.rule("ip6 saddr != ::1 accept")
		s.addresses("%s daddr %s accept", s.unswapped())
		for _, c := range s.Callers {
			if c.Cgroup != "" { // most containers run as root
				s.rule("%saccept", s.match(c.Match))
			}
		}
		for _, app := range apps {
			s.rule("%s meta skuid %s dnat %s to %s", app.opening(), trusted, ip(app.address), app.address)
		}
		for _, swap := range s.swaps() {
			entrance := portsAt{loopback(swap.Address), []uint16{swap.Selector}}
			s.rule("%s meta skuid %s dnat %s to %s", entrance.opening(), trusted, ip(swap.Address), swap.target())
		}
	})
	s.chain("swap_source", "nat hook postrouting priority 85", func() {
		for _, app := range apps {
			s.rule("%[1]s %[2]s daddr %[3]s ct status dnat meta skuid %[4]s snat %[2]s to ct original %[2]s daddr",
				app.opening(), ip(app.address), app.address, trusted)
		}
		for _, f := range families {
			s.rule("%[1]s ct status dnat meta skuid %[3]s snat %[2]s to ct original %[2]s daddr", f.opening(), f.ip, trusted)
		}
	})
	s.markSwapped(families)
}

// guardSwaps keeps other users from inheriting a swap. The kernel can keep a translation after its connection was
// reset, and would apply it to any user's socket with the same ports.
func (s *script) guardSwaps() {
	trusted := list(s.Trusted)

	for _, app := range s.preservedByAddress() {
		s.rule("%s %s daddr %s ct status snat meta skuid != %s drop", app.opening(), ip(app.address), app.address, trusted)
	}

	for _, f := range s.swapFamilies() {
		s.rule("%s ct status snat meta skuid != %s drop", f.opening(), trusted)
		s.rule("%s ct status dnat fib daddr type != local goto refuse", f.opening()) // a floating address that is elsewhere
	}
}

// unswapped returns the destinations to which ordinary connections also have a loopback source.
func (r Rules) unswapped() []netip.Prefix {
	return append([]netip.Prefix{parsePrefix("127.0.0.0/8"), parsePrefix("::1/128")}, r.Ranges...)
}

package capture

import (
	"fmt"
	"net/netip"
	"slices"

	"github.com/meshd/meshd/agent/procnet"
	"github.com/meshd/meshd/agent/source"
)

// presence is what a host knows about where an instance's application runs. An address that the host lacks proves nothing:
// it may be a floating address, or one that appears late in the boot.
type presence int

const (
	// present means that the host has the address, or has one of the instance's ports bound to it.
	present presence = iota
	// departed means that the instance was present at this address before.
	departed
	// unseen means that it never was. This host is a cold standby, or the application runs on another machine.
	unseen
	// remote means that no rule can match the address, as with another host's name.
	remote
)

// location is an instance's presence at its address.
type location struct {
	presence presence
	// address is zero unless it could move between hosts.
	address netip.Addr
}

// locate returns the location of a protected or adoptable instance, and records its address in the rules if it is the host's.
func (d *derivation) locate(s source.Service) location {
	if s.Network.Name() != "" {
		return location{presence: present}
	}

	text := s.Definition.WithDefaults().Address
	address, _ := netip.ParseAddr(text) // the zero value isn't a unicast address
	movable := address.IsGlobalUnicast() && address.Zone() == ""
	local := d.facts.isLocal(text)
	at := location{address: address.Unmap()}

	switch {
	case !movable && local:
		return location{presence: present}
	case !movable:
		return location{presence: remote}
	case local || d.facts.isBound(s, at.address):
		at.presence = present
	case slices.Contains(d.facts.ownAddresses, at.address):
		at.presence = departed
	default:
		at.presence = unseen
		return at
	}

	if host := d.networks[""]; !slices.Contains(host.OwnAddresses, at.address) {
		host.OwnAddresses = append(host.OwnAddresses, at.address)
	}

	return at
}

// absence explains a location that isn't present.
func (l location) absence(s source.Service) string {
	text := s.Definition.Address + " is not a local address"
	if l.presence != remote {
		text += " (the rules apply as soon as it moves to this host)"
	}

	return text
}

// isBound reports whether one of an instance's ports is bound to exactly this address, as ip_nonlocal_bind and IP_FREEBIND allow.
func (f *facts) isBound(s source.Service, address netip.Addr) bool {
	if f.bound == nil {
		streams, streamErr := procnet.Scan()
		datagrams, datagramErr := procnet.ScanUDP()
		if f.failed(streamErr) || f.failed(datagramErr) {
			return false
		}

		f.bound = map[string][]procnet.Socket{"tcp": streams, "udp": datagrams}
	}

	for _, port := range s.Definition.WithDefaults().Ports {
		for _, socket := range f.bound[transportOf(port)] {
			if socket.Address.Port() == port.Port && socket.Address.Addr().Unmap() == address {
				return true
			}
		}
	}

	return false
}

// block adds a port to Protected, or to Guarded if its application isn't present.
func (r *Rules) block(p Protected, at location) {
	ports := &r.Protected
	if at.presence != present {
		ports = &r.Guarded
	}

	if at.presence == unseen {
		p.Address = at.address // an unrelated local application may have the same port number
	}

	if !slices.Contains(*ports, p) {
		*ports = append(*ports, p)
	}
}

// blocked returns all ports at which the kernel refuses direct connections.
func (r Rules) blocked() []Protected { return slices.Concat(r.Protected, r.Guarded) }

// addressMatch returns the nft expression for Address, after a prefix. It ends with a space unless it is empty.
func (p Protected) addressMatch(prefix string) string {
	if !p.Address.IsValid() {
		return ""
	}

	return fmt.Sprintf("%s%s daddr %s ", prefix, ip(p.Address), p.Address)
}

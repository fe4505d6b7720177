package peering

import (
	"cmp"
	"encoding/json"
	"maps"
	"net"
	"net/netip"
	"slices"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/internal/netguard"
	"github.com/meshd/meshd/internal/platform/consul"
)

// An addressFilter removes the addresses that are outside a peer's listed_ranges from one instance.
type addressFilter struct {
	ranges []netip.Prefix
	// rejected is one of the addresses that it removed, or "".
	rejected string
}

// allows reports whether host is empty or may be served. A hostname can resolve to anything, so it is never allowed.
func (f *addressFilter) allows(host string) bool {
	if host == "" {
		return true
	}

	address, err := netip.ParseAddr(host)
	inRange := func(prefix netip.Prefix) bool { return prefix.Contains(address.Unmap()) }
	if err == nil && !netguard.Restricted(address) && slices.ContainsFunc(f.ranges, inRange) {
		return true
	}

	if f.rejected == "" || host < f.rejected { // a stable choice, because it is stored
		f.rejected = host
	}

	return false
}

// apply returns a copy of the instance that has only allowed addresses, or nil if its application's address isn't one.
func (f *addressFilter) apply(listed peers.ListedInstance) *peers.ListedInstance {
	instance := &listed.Instance
	fields := consul.ListedOf(instance.Listing)

	registered := cmp.Or(fields.Address, instance.Meta[consul.MetaAddress], instance.External)
	if !f.allows(registered) {
		return nil
	}

	// Only one address is served, so the others must not survive as fallbacks.
	instance.Meta = maps.Clone(instance.Meta)
	delete(instance.Meta, consul.MetaAddress)
	fields.Address = registered
	if instance.External != "" {
		instance.External = registered
	}

	located := registered != ""
	instance.Listing.Ports = maps.Clone(instance.Listing.Ports)

	for name, address := range instance.Listing.Ports {
		host, _, _ := net.SplitHostPort(address) // it is valid or empty

		switch ip, _ := netip.ParseAddr(host); {
		case host == "":
		case ip.IsLoopback() && host != hostOf(instance.MeshAddress):
			instance.Listing.Ports[name] = "" // it responds only on its own node
		case f.allows(host):
			located = located || name == listed.DefaultPort
		case name == listed.DefaultPort && registered == "":
			return nil
		default:
			instance.Listing.Ports[name] = ""
		}
	}

	if !f.allows(hostOf(instance.MeshAddress)) {
		if !located {
			return nil
		}
		instance.MeshAddress = ""
	}

	maps.DeleteFunc(fields.TaggedAddresses, func(_ string, tagged api.ServiceAddress) bool {
		return !f.allows(tagged.Address)
	})

	// These describe the instance's own host.
	fields.Proxy, fields.SocketPath = nil, ""
	instance.Listing.Consul, _ = json.Marshal(fields) // every value was decoded from JSON

	return &listed
}

func hostOf(address string) string {
	host, _, _ := net.SplitHostPort(address)
	return host
}

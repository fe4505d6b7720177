package catalog

import (
	"encoding/json"
	"maps"
	"net"
	"net/netip"
	"slices"
	"strconv"
)

// maxListing limits a Listing in bytes of JSON, because an instance and its status must fit in one store transaction.
const maxListing = 128 << 10

// A Listing is how an instance appears to clients that discover it through DNS or the Consul API, and connect to it without a
// proxy. It holds only what differs from the rest of the Instance. Routing reads only its tags, and authorization never reads it.
type Listing struct {
	// Ports maps the names of the ports that don't respond at the node's address under their own number to the host:port at
	// which they do. That may be a loopback address. The value is empty if only the mesh can reach the port.
	Ports map[string]string `json:"ports,omitempty"`
	// Captured is set if the node's record lists its address, so that captured calls to the instance's own ports reach it.
	Captured bool `json:"captured,omitzero"`
	// Tags, if not empty, are the complete tags. The instance's own are those that fit the mesh's limits.
	Tags []string `json:"tags,omitempty"`
	// Consul holds the fields that only the Consul API returns. Its format is internal to the agents.
	Consul json.RawMessage `json:"consul,omitempty"`
}

// Validate reports every problem with the listing; see FieldErrors.
func (l Listing) Validate() error {
	var p Problems
	for _, name := range slices.Sorted(maps.Keys(l.Ports)) {
		if l.Ports[name] != "" {
			p.hostPort("ports."+name, l.Ports[name], 8080)
		}
	}
	if data, err := json.Marshal(l); err != nil {
		p.Add("consul", "invalid JSON: %v", err)
	} else if len(data) > maxListing {
		p.Add("tags", "tags and other text have %d bytes, but at most %d are allowed: shorten them", len(data), maxListing)
	}
	return p.Err()
}

// A Location is where a client without a proxy connects to an instance. The zero value means that there is no such place.
type Location struct {
	// Host is an IP address or a hostname. A loopback address works only on the instance's node.
	Host string
	Port uint16
}

// Locate returns where a port of the instance responds to clients without a proxy. captured says whether the client's host
// captures traffic, which makes the instance's own ports work at a listed node address.
func (i Instance) Locate(port string, captured bool) Location {
	at := slices.IndexFunc(i.Ports, func(p InstancePort) bool { return p.Name == port })
	if at < 0 {
		return Location{}
	}
	own := i.Ports[at]
	if own.Alias {
		own.Name = i.Ports[max(0, slices.IndexFunc(i.Ports, func(p InstancePort) bool { return p.Default }))].Name
	}
	elsewhere, moved := i.Listing.Ports[own.Name]
	switch {
	case i.External != "":
		return Location{Host: i.External, Port: own.Port}
	case moved && (!captured || !i.Listing.Captured):
		return locationOf(elsewhere)
	}
	node, _, _ := net.SplitHostPort(i.MeshAddress) // on error, there is no address
	return Location{Host: node, Port: own.Port}
}

// locationOf parses host:port. Cloud metadata services use link-local addresses, so no instance may send its clients there.
func locationOf(address string) Location {
	host, port, _ := net.SplitHostPort(address)
	number, err := strconv.ParseUint(port, 10, 16)
	if ip, _ := netip.ParseAddr(host); err != nil || ip.Unmap().IsLinkLocalUnicast() {
		return Location{}
	}
	return Location{Host: host, Port: uint16(number)}
}

// ListedTags returns all of the instance's tags, including those that exceed the mesh's limits. The result must not be modified.
func (i Instance) ListedTags() []string {
	if len(i.Listing.Tags) > 0 {
		return i.Listing.Tags
	}
	return i.Tags
}

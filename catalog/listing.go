package catalog

import (
	"encoding/json"
	"maps"
	"net"
	"net/netip"
	"slices"
	"strconv"
)

// MaxListing is the size limit of a Listing in bytes of JSON. An instance must fit in one store transaction.
const MaxListing = 160 << 10

// A Listing is how an instance appears to clients that discover it through DNS or the Consul API, and connect to it without a
// proxy. It holds only what differs from the rest of the Instance. Routing and authorization never read it.
type Listing struct {
	// Ports maps the names of the ports that don't respond at the node's address to the host:port at which they do. The value
	// is empty if only the mesh can reach the port.
	Ports map[string]string `json:"ports,omitempty"`
	// Loopback names the ports that listen only on loopback, while nothing listens on the same port at the node's address.
	Loopback []string `json:"loopback,omitempty"`
	// Captured is set if the node's record lists its address, so that captured calls to the instance's own ports reach it.
	Captured bool `json:"captured,omitzero"`
	// Tags and Meta, if not empty, are the complete tags and metadata. The instance's own are those that fit the mesh's limits.
	Tags []string          `json:"tags,omitempty"`
	Meta map[string]string `json:"meta,omitempty"`
	// Consul is nil unless the instance was registered as a Consul service.
	Consul *ConsulListing `json:"consul,omitzero"`
}

// A ConsulListing holds the fields of a Consul registration that an Instance has no place for, as they were sent.
type ConsulListing struct {
	ID   string `json:"id,omitempty"`
	Name string `json:"name,omitempty"`
	Kind string `json:"kind,omitempty"`
	// Address, if not empty, and Port are where the application says that it responds.
	Address    string `json:"address,omitempty"`
	Port       int    `json:"port,omitzero"`
	SocketPath string `json:"socket_path,omitempty"`
	// PassingWeight is 0 if the registration has no weights.
	PassingWeight     int                      `json:"passing_weight,omitzero"`
	WarningWeight     int                      `json:"warning_weight,omitzero"`
	TaggedAddresses   map[string]TaggedAddress `json:"tagged_addresses,omitempty"`
	EnableTagOverride bool                     `json:"enable_tag_override,omitzero"`
	Native            bool                     `json:"native,omitzero"`
}

// A TaggedAddress is an additional address of a Consul service, such as its WAN address.
type TaggedAddress struct {
	Address string `json:"address,omitempty"`
	Port    int    `json:"port,omitzero"`
}

// IsZero reports whether the listing adds nothing to its instance.
func (l Listing) IsZero() bool {
	return len(l.Ports)+len(l.Loopback)+len(l.Tags)+len(l.Meta) == 0 && !l.Captured && l.Consul == nil
}

// Validate reports every problem with the listing; see FieldErrors.
func (l Listing) Validate() error {
	var p Problems
	if l.IsZero() {
		return nil
	}
	for _, name := range slices.Sorted(maps.Keys(l.Ports)) {
		if l.Ports[name] != "" {
			p.hostPort("ports."+name, l.Ports[name], 8080)
		}
	}
	if data, _ := json.Marshal(l); len(data) > MaxListing { // strings and numbers always encode
		p.Add("tags", "tags and metadata have %d bytes, but at most %d are allowed", len(data), MaxListing)
	}
	return p.Err()
}

// A Location is where a client without a proxy connects to an instance. The zero value means that there is no such place.
type Location struct {
	// Host is an IP address or a hostname. A hostname comes from a registration, and may be malformed.
	Host string
	// Port is 0 for an instance that has no ports.
	Port uint16
	// Closed is set if the application listens only on loopback, so that a connection to Host and Port is refused.
	Closed bool
}

// Responds reports whether the instance accepts connections at the location.
func (l Location) Responds() bool { return l.Host != "" && l.Port != 0 && !l.Closed }

// Locate returns where a port of the instance responds to clients without a proxy. The empty name selects the default port.
// captured says whether the client's host captures traffic, which makes the instance's own ports work at a listed node address.
func (i Instance) Locate(port string, captured bool) Location {
	at := slices.IndexFunc(i.Ports, func(p InstancePort) bool { return p.Name == port || port == "" && p.Default })
	if at < 0 && port == "" && len(i.Ports) > 0 {
		at = 0 // older agents don't mark the default port
	}
	registered := i.Listing.Consul
	if at < 0 {
		if port != "" || registered == nil || registered.Address == "" {
			return Location{}
		}
		return locationOf(net.JoinHostPort(registered.Address, strconv.Itoa(registered.Port)))
	}
	own := i.Ports[at]
	if own.Alias {
		own.Name = i.Ports[max(0, slices.IndexFunc(i.Ports, func(p InstancePort) bool { return p.Default }))].Name
	}
	node, _, _ := net.SplitHostPort(i.MeshAddress) // on error, there is no address
	elsewhere, moved := i.Listing.Ports[own.Name]
	switch {
	case registered != nil && registered.Address != "" && len(i.Ports) > 1 && !own.Default && !own.Alias:
		return Location{Host: registered.Address, Port: own.Port}
	case registered != nil && registered.Address != "":
		return locationOf(net.JoinHostPort(registered.Address, strconv.Itoa(registered.Port)))
	case i.External != "":
		return Location{Host: i.External, Port: own.Port}
	case captured && i.Listing.Captured:
		return Location{Host: node, Port: own.Port}
	case moved:
		return locationOf(elsewhere)
	}
	return Location{Host: node, Port: own.Port, Closed: slices.Contains(i.Listing.Loopback, own.Name)}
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

// FitTags returns the tags that a Definition can have: the first 64 distinct, printable ones of at most 128 bytes.
func FitTags(tags []string) (fit []string) {
	for _, t := range tags {
		if len(fit) < maxTags && t != "" && len(t) <= maxTag && printable(t) && !slices.Contains(fit, t) {
			fit = append(fit, t)
		}
	}
	return fit
}

// FitMeta returns a copy of base with as many pairs of more as a Definition can have, taken in the order of their keys.
func FitMeta(base, more map[string]string) map[string]string {
	fit := maps.Collect(maps.All(base))
	for _, key := range slices.Sorted(maps.Keys(more)) {
		var p Problems
		p.meta("meta", map[string]string{key: more[key]})
		if _, replaces := fit[key]; p.Err() == nil && (replaces || len(fit) < maxMetaPairs) {
			fit[key] = more[key]
		}
	}
	return fit
}

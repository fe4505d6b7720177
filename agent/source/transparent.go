package source

import "net/netip"

// Transparent is the transparent_proxy block of a Nomad Connect job. All connections from the instance's network are captured as the
// instance's, even if the host's capture is off.
type Transparent struct {
	// Port is where the proxy accepts captured connections, on the network's loopback address.
	Port uint16 `json:"port"`
	// Connections to ExcludedPorts or ExcludedAddresses, or from ExcludedUsers, are not captured.
	ExcludedPorts     []uint16       `json:"excluded_ports,omitempty"`
	ExcludedAddresses []netip.Prefix `json:"excluded_addresses,omitempty"`
	ExcludedUsers     []uint32       `json:"excluded_users,omitempty"`
	// OpenPorts are the application's TCP ports that clients outside the mesh can connect to.
	OpenPorts []uint16 `json:"open_ports,omitempty"`
	// NoDNS is set if the tasks keep their own name servers.
	NoDNS bool `json:"no_dns,omitzero"`
}

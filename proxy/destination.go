package proxy

import (
	"net/netip"

	"github.com/meshd/meshd/catalog"
)

// ListenCaptured accepts the connections of one local service that the kernel has redirected.
// Each connection's original destination selects one of Listener.Destinations.
const ListenCaptured ListenerKind = "captured"

// AnyPort in Destination.Ports matches every port that no other destination claims.
const AnyPort uint16 = 0

// MaxGroupInstances is the most instances that a Destination.Group may have, because its callers watch each of them.
const MaxGroupInstances = 32

// Destination is a cluster that the callers of a listener pick by its service's name or by an
// address, and by the number of a port.
type Destination struct {
	Cluster   string       `json:"cluster"`
	Addresses []netip.Addr `json:"addresses,omitempty"`
	Ports     []uint16     `json:"ports,omitempty"`
	// Instance says that the cluster is only part of its service, such as one instance at its host's address. The service's name
	// doesn't select it.
	Instance bool `json:"instance,omitzero"`
	// Group is set for an adopted address that can float between hosts. Its connections go to whichever destination of the group holds
	// it, and to Cluster only if that isn't exactly one. The group has a destination without addresses for each possible holder.
	Group string `json:"group,omitempty"`
	// Floating is set with Group if the adoption records that the address floats. Without a holder, its connections fail.
	Floating bool `json:"floating,omitzero"`
	// Selector, if set, is the label that selects the cluster when it precedes the service's name. Instance is then set, too.
	Selector string `json:"selector,omitempty"`
	// Peer is the peer mesh that has the cluster's service, if any. Instance is then set, too.
	Peer string `json:"peer,omitempty"`
	// Adopted is set for an address of an adoption. Connecting to it should succeed or fail as it would without the mesh.
	Adopted bool `json:"adopted,omitzero"`
}

// Want notifies the agent that a local service is calling another service, identified by either
// Service or Address.
type Want struct {
	Source  catalog.Name   `json:"source"`
	Service catalog.Name   `json:"service,omitzero"`
	Address netip.AddrPort `json:"address,omitzero"`
	// Peer is the peer mesh that has Service, or empty for this mesh.
	Peer string `json:"peer,omitempty"`
}

// destinations checks a listener whose callers pick the destination.
func (v *validator) destinations(at string, l Listener) {
	v.service(at+".source", l.Source, v.c.TrustDomain)
	for i, d := range l.Destinations {
		if !v.clusterNames[d.Cluster] {
			v.Add(index(at+".destinations", i), "unknown cluster %q", d.Cluster)
		}
	}
}

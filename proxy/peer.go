package proxy

import (
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
)

// ListenRelay is the port of a mesh gateway. Its Source is the gateway's identity.
const ListenRelay ListenerKind = "relay"

// PartExport holds one Export.
const PartExport PartKind = "export"

// Peer is a peer mesh and the route to it.
type Peer struct {
	Name        string `json:"name"`
	TrustDomain string `json:"trust_domain"`
	// Gateway is the identity of this mesh's gateways to the peer, and Gateways are their addresses.
	Gateway  spiffe.ID `json:"gateway"`
	Gateways []string  `json:"gateways,omitempty"`
	// Epochs change when this mesh's gateways or the peer mesh's gateways change.
	Epochs [2]uint32 `json:"epochs,omitzero"`
	// Draining is set when one of the peer mesh's roots is about to be removed, so that pools switch to new connections.
	Draining bool `json:"draining,omitzero"`
	// Link is nil unless this proxy is one of the gateways.
	Link *Link `json:"link,omitempty"`
}

// Link describes how a mesh gateway connects to a peer mesh's gateways.
type Link struct {
	// Node is the name of this host, and Instance is the ID of its gateway.
	Node     string `json:"node"`
	Instance string `json:"instance,omitempty"`
	// Gateway is the identity of the peer mesh's gateways. Dial lists those that accept connections, so an address
	// is repeated if several share a load balancer.
	Gateway spiffe.ID `json:"gateway"`
	Dial    []string  `json:"dial,omitempty"`
	// Drained is set if this gateway accepts no new connections.
	Drained bool `json:"drained,omitzero"`
}

// Export is a service that a mesh gateway makes available to specific peer meshes.
type Export struct {
	Service   catalog.Name `json:"service"`
	To        []string     `json:"to"`
	Endpoints []Endpoint   `json:"endpoints"`
}

// Peer returns the peer with a trust domain, or nil.
func (c Config) Peer(trustDomain string) *Peer {
	for i := range c.Peers {
		if c.Peers[i].TrustDomain == trustDomain {
			return &c.Peers[i]
		}
	}
	return nil
}

func (v *validator) peers() {
	names, domains := map[string]bool{}, map[string]bool{v.c.TrustDomain: true}
	for i, p := range v.c.Peers {
		at := index("peers", i)
		v.unique(at+".name", p.Name, names)
		v.unique(at+".trust_domain", p.TrustDomain, domains)
		v.service(at+".gateway", p.Gateway, v.c.TrustDomain)
		if p.Link != nil {
			v.service(at+".link.gateway", p.Link.Gateway, p.TrustDomain)
		}
	}
	for i, cl := range v.c.Clusters {
		for _, name := range cl.Failover {
			if !v.clusterNames[name] || cl.Traffic.Settings.PeerFailover == nil && cl.Roles == nil {
				v.Add(index("clusters", i)+".failover", "cluster %q is unknown, or peer_failover is not set", name)
			}
		}
	}
}

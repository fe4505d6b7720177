// Package peers defines the data model for mesh peering: the resources that operators write, the data that
// two meshes exchange, and the routes that servers send to hosts.
package peers

import (
	"cmp"
	"fmt"
	"net/netip"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
)

// DefaultGateway is the service whose instances are the mesh gateways.
const DefaultGateway = "mesh-gateway"

// MaxAddresses bounds each list of servers or gateways.
const MaxAddresses = 16

const maxRanges = 64

// serverPort is where servers listen by default.
const serverPort = 7400

// A Peer is a peer mesh, under the local name that this mesh uses for it. Creating a Peer does not establish
// trust; that requires a peering token.
type Peer struct {
	Name string `json:"name"`
	// TrustDomain, if set, is the only trust domain that may pair as this peer mesh.
	TrustDomain string `json:"trust_domain,omitempty"`
	// Gateway is the local mesh gateway service that forwards the traffic. It defaults to DefaultGateway.
	Gateway string `json:"gateway,omitempty"`
	// Direct are the address ranges in which the peer's hosts are reached without gateways.
	Direct []string `json:"direct,omitempty"`
	// Advertise lists the addresses at which the peer mesh reaches this mesh's servers. It defaults to the servers' own addresses.
	Advertise []string `json:"advertise,omitempty"`
	// Servers overrides the addresses that the peer mesh advertises.
	Servers []string `json:"servers,omitempty"`
	// Datacenter declares that the peer mesh is the Consul datacenter of the same name.
	Datacenter bool `json:"datacenter,omitzero"`
	// ListedRanges are the address ranges in which a datacenter may list its applications. See Export.ListTo.
	ListedRanges []string `json:"listed_ranges,omitempty"`
}

// GatewayRef returns the name of the gateways' service.
func (p Peer) GatewayRef() catalog.Name {
	name, _ := catalog.ParseName(cmp.Or(p.Gateway, DefaultGateway)) // Validate reports it
	return name
}

// Validate reports every problem with the spec; see catalog.FieldErrors.
func (p Peer) Validate() error {
	var all catalog.Problems
	all.Under("name", catalog.CheckPeer(p.Name))
	if _, err := spiffe.ParseTrustDomain(p.TrustDomain); p.TrustDomain != "" && err != nil {
		all.Add("trust_domain", "invalid trust domain %q: use a lowercase name such as \"b.example.com\", without spiffe://", p.TrustDomain)
	}
	if p.GatewayRef().IsZero() {
		all.Add("gateway", "invalid service %q: specify the mesh gateway service as \"service\" or \"namespace/service\"", p.Gateway)
	}
	ranges(&all, "direct", p.Direct)
	ranges(&all, "listed_ranges", p.ListedRanges)
	if len(p.ListedRanges) > 0 && !p.Datacenter {
		all.Add("listed_ranges", "only a datacenter can list services: set datacenter = true, or remove this field")
	}
	addresses(&all, "advertise", p.Advertise, serverPort)
	addresses(&all, "servers", p.Servers, serverPort)
	return all.Err()
}

// atMost returns list if it is within limit. Otherwise it records a problem and returns nil.
func atMost[T any](p *catalog.Problems, path string, list []T, limit int) []T {
	if len(list) > limit {
		p.Add(path, "has %d entries, but at most %d are allowed", len(list), limit)
		return nil
	}
	return list
}

func ranges(p *catalog.Problems, path string, list []string) {
	for i, text := range atMost(p, path, list, maxRanges) {
		if _, err := netip.ParsePrefix(text); err != nil {
			p.Add(fmt.Sprintf("%s[%d]", path, i), "invalid CIDR range %q: use a range such as \"10.2.0.0/16\"", text)
		}
	}
}

func addresses(p *catalog.Problems, path string, list []string, usual uint16) {
	for i, address := range atMost(p, path, list, MaxAddresses) {
		p.RemoteAddress(fmt.Sprintf("%s[%d]", path, i), address, usual)
	}
}

// A State is the lifecycle state of a peering.
type State string

// The states.
const (
	Unpaired    State = "unpaired"    // no peering token is pending or has been used
	Invited     State = "invited"     // a peering token is waiting to be used
	Connected   State = "connected"   // the servers stream to each other
	Unreachable State = "unreachable" // the last state received from the peer mesh stays in effect
	Ended       State = "ended"       // the other side has removed the peering
)

// Status is the state of a peering, as seen by this mesh's servers.
type Status struct {
	State       State     `json:"state"`
	Since       time.Time `json:"since,omitzero"`
	TrustDomain string    `json:"trust_domain,omitempty"`
	// Error is why there is no stream.
	Error string `json:"error,omitempty"`
	// RoundTrip is the round-trip time between the servers, in milliseconds.
	RoundTrip float64 `json:"round_trip_ms,omitzero"`
	// Imported and Exported count services.
	Imported int `json:"imported"`
	Exported int `json:"exported"`
	// Gateways counts the local mesh gateways, and PeerGateways the peer mesh's.
	Gateways     int `json:"gateways"`
	PeerGateways int `json:"peer_gateways"`
	// NoWay explains why there is no route to the peer mesh, as far as the servers know.
	NoWay string `json:"no_way,omitempty"`
	// ListingProblem explains why lookups in a datacenter fail or are incomplete.
	ListingProblem string `json:"listing_problem,omitempty"`
	// Warning is set only in the response to a join that raises the cluster's feature level.
	Warning string `json:"warning,omitempty"`
}

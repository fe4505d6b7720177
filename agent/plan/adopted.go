package plan

import (
	"net/netip"
	"slices"

	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
)

// releasedSuffix marks the clusters of an address that a source no longer calls through the mesh.
const releasedSuffix = "/released"

// Callers is a set of this host's captured services.
type Callers struct {
	All bool `json:"all,omitzero"`
	// Services are sorted, and empty if All is set.
	Services []catalog.Name `json:"services,omitempty"`
}

// Has reports whether the set contains a service.
func (c Callers) Has(service catalog.Name) bool { return c.All || slices.Contains(c.Services, service) }

// AdoptedAddress is a real or loopback address that an adoption stage redirects, is about to redirect, or recently redirected.
type AdoptedAddress struct {
	Address netip.AddrPort  `json:"address"`
	Target  view.ListedPort `json:"target"`
	// Disputed is set if several adoptions list the address, which denies all calls.
	Disputed bool `json:"disputed,omitzero"`
	// Floating is set if the adoption records that the address floats.
	Floating bool `json:"floating,omitzero"`
	// Meshed are the callers that may open new connections through the mesh. The others only finish the ones that they have.
	Meshed Callers `json:"meshed"`
}

// withAdopted adds the adopted addresses of the services that a source is subscribed to.
func withAdopted(b *builder, source catalog.Name, all []proxy.Destination) []proxy.Destination {
	for _, adopted := range b.in.Adopted {
		if !b.view.Has(view.Upstream(source, adopted.Target.Service)) {
			continue
		}

		// A node's addresses take precedence, so that a stage never changes what they do.
		if listed, _ := memo(b, "is listed", adopted.Address, isListed); listed {
			continue
		}

		own := proxy.Destination{
			Cluster: adoptedCluster(b, source, adopted), Instance: true, Adopted: true,
			Addresses: []netip.Addr{adopted.Address.Addr()}, Ports: []uint16{adopted.Address.Port()},
		}
		all = withFloating(b, source, adopted, own, all)
	}

	return all
}

func isListed(b *builder, address netip.AddrPort) bool {
	listing := b.view.Listing()

	return listing != nil && len(listing.ByAddress[address].Candidates) > 0
}

func adoptedCluster(b *builder, source catalog.Name, adopted AdoptedAddress) string {
	if adopted.Disputed {
		at := view.ListedAddress{Address: adopted.Address, Candidates: []view.ListedPort{adopted.Target}}
		return b.refusedAt(source, at, "several adoptions list the address "+adopted.Address.String())
	}

	cluster := b.clusters[b.instance(source, adopted.Target)]
	if adopted.Address.Addr().IsLoopback() {
		cluster = localhostCluster(b, cluster, adopted)
		b.clusters[cluster.Name] = cluster
	}

	// When an address moves to another cluster, the proxy closes HTTP connections after their next response, so their clients
	// reconnect directly. TCP sessions are unaffected.
	if !adopted.Meshed.Has(source) {
		cluster.Name += releasedSuffix
		b.clusters[cluster.Name] = cluster
	}

	return cluster.Name
}

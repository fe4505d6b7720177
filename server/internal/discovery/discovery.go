// Package discovery combines the hosts' untrusted observations into one view of the traffic outside the mesh. See DESIGN.md.
package discovery

import (
	"maps"
	"net/netip"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

// Window is how long a pair of services counts toward coverage after its last call. It matches the hosts' history.
const Window = 8 * 24 * time.Hour

// Input is everything that a Graph is computed from.
type Input struct {
	State       *state.Snapshot
	TrustDomain string
	Now         time.Time
	Query       Query
	// Responses are the results of Query, by node.
	Responses map[string]Response
	// Meshed lists the pairs whose calls went through the mesh within Window.
	Meshed []Pair
	// WrittenAt returns when a revision was committed, or the zero time if that is unknown.
	WrittenAt func(revision uint64) time.Time
}

// A Pair is a calling service and its destination. Source is zero for a caller in another mesh.
type Pair struct{ Source, Destination catalog.Name }

// A Graph holds the workloads of all hosts and the direct calls between them.
type Graph struct {
	input  Input
	hosts  map[string]*host
	owners map[netip.Addr]owner
	// adopted maps each approved address to its adoption.
	adopted map[netip.AddrPort]adoptedAddress
	calls   []client.DirectCall
	ignored []client.IgnoredCall
	lost    []client.LostCall
	// captured lists the pairs that hosts have redirected to the mesh.
	captured []Pair
}

type adoptedAddress struct {
	catalog.AdoptedAddress
	service  catalog.Name
	stage    catalog.Stage
	revision uint64
}

// Build correlates the hosts' reports.
func Build(input Input) *Graph {
	g := &Graph{input: input, hosts: map[string]*host{}, adopted: map[netip.AddrPort]adoptedAddress{}}
	if input.Query.OptedIn && !anyOptedIn(input.Responses) {
		return g
	}

	for name, node := range state.Nodes.All(input.State) {
		if h, ok := newHost(input, name, node.Value); ok {
			g.hosts[name] = h
		}
	}

	g.indexAdoptions()
	g.assignAddresses()
	g.reviewSummaries()
	g.correlate()
	g.addPortAddresses()
	g.addSharedAddresses()

	return g
}

func anyOptedIn(responses map[string]Response) bool {
	for _, response := range responses {
		if response.OptedIn {
			return true
		}
	}
	return false
}

func (g *Graph) indexAdoptions() {
	for service, record := range state.Adoptions.All(g.input.State) {
		for _, approved := range record.Value.Addresses {
			if address, err := netip.ParseAddrPort(approved.Address); err == nil {
				g.adopted[address] = adoptedAddress{approved, service, record.Value.Stage, record.Revision}
			}
		}
	}
}

func (g *Graph) sortedHosts() []*host {
	hosts := make([]*host, 0, len(g.hosts))
	for _, name := range slices.Sorted(maps.Keys(g.hosts)) {
		hosts = append(hosts, g.hosts[name])
	}
	return hosts
}

package plan

import (
	"fmt"
	"slices"

	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
)

// candidateQuery selects the instances that have accepted one port of a service.
type candidateQuery struct {
	records records
	name    string
	number  uint16
}

// withFloating adds an adopted address. If it can move between hosts, it gets a group, along with the instances that could hold it.
func withFloating(b *builder, source catalog.Name, adopted AdoptedAddress, own proxy.Destination, all []proxy.Destination) []proxy.Destination {
	candidates := candidatesFor(b, source, adopted)
	if len(candidates) == 0 || b.clusters[own.Cluster].Denied != "" {
		return append(all, own)
	}

	own.Floating = adopted.Floating
	own.Group = fmt.Sprintf("%s:%s:%d", adopted.Target.Service, adopted.Target.Port, adopted.Address.Port())
	if !adopted.Meshed.Has(source) {
		own.Group += releasedSuffix
	}

	if !slices.ContainsFunc(all, func(d proxy.Destination) bool { return d.Group == own.Group }) {
		for _, candidate := range candidates {
			adopted.Target.InstanceKey = candidate
			all = append(all, proxy.Destination{Cluster: adoptedCluster(b, source, adopted), Instance: true, Group: own.Group})
		}
	}

	return append(all, own)
}

// candidatesFor returns the instances that could hold an address, or nil if it is fixed.
func candidatesFor(b *builder, source catalog.Name, adopted AdoptedAddress) []catalog.InstanceKey {
	if adopted.Address.Addr().IsLoopback() { // every host has its own
		return nil
	}

	target := adopted.Target
	from := records{view: b.view, topic: view.Upstream(source, target.Service)}

	recorded := b.view.instance(from, target.Node, target.ID)
	if recorded.err == nil && recorded.instance.Advertises(adopted.Address.Addr()) {
		return nil
	}

	candidates, _ := memo(b, "candidates", candidateQuery{from, target.Port, adopted.Address.Port()}, readCandidates)

	return candidates
}

// readCandidates ignores health, as a direct connection does. It requires a stage, which shows that root has accepted the port.
func readCandidates(b *builder, query candidateQuery) (all []catalog.InstanceKey) {
	accepted := func(port catalog.InstancePort) bool {
		return port.Name == query.name && port.Port == query.number && port.Stage != ""
	}

	for _, e := range b.view.roster(query.records).instances {
		if slices.ContainsFunc(e.Instance.Ports, accepted) {
			all = append(all, e.Instance.Key())
		}
	}

	if len(all) > proxy.MaxGroupInstances {
		return nil
	}

	return all
}

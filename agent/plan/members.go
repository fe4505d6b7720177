package plan

import (
	"cmp"
	"encoding/json"
	"reflect"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy"
)

// members are the fields of a proxy.Cluster that change when instances come, go or fail. The layout leaves them empty.
type members struct {
	endpoints, lastResort []proxy.Endpoint
	zoneWeight            int
	subsetZoneWeights     map[string]int
	roleHolders           map[string][]string
	nonMembers            map[string][]string
	candidates            []proxy.RoleCandidate
	peerRoles             proxy.PeerRoles
	standbyNodes          []string
	callers               int
	zoneCallers           float64
}

// portSubset is a port of a service. An empty subset means all instances.
type portSubset struct{ port, subset string }

// memberSource says where a cluster's members come from.
type memberSource struct {
	portSubset
	records records
	// pinned is set if the layout has already chosen the cluster's endpoints.
	pinned bool
}

// memberQuery is everything besides the instances that members depend on.
type memberQuery struct {
	portSubset
	specs   traffic.Specs
	zone    string
	offline bool
}

type selectedMembers struct {
	query   memberQuery
	members members
}

// fill returns a cluster of the layout with its members.
func (m members) fill(c proxy.Cluster) proxy.Cluster {
	if m.endpoints != nil {
		c.Endpoints = m.endpoints
	}

	c.LastResort, c.StandbyNodes = m.lastResort, m.standbyNodes
	c.ZoneWeight, c.SubsetZoneWeights = m.zoneWeight, m.subsetZoneWeights
	c.Callers, c.ZoneCallers = m.callers, m.zoneCallers
	c.RoleHolders = m.roleHolders
	c.NonMembers = m.nonMembers

	if c.Roles != nil {
		c.Roles = new(*c.Roles)
		c.Roles.Candidates = m.candidates
		c.Roles.InPeers = m.peerRoles
	}

	return c
}

func readMembers(b *builder, from memberSource) members {
	specs, _ := memo(b, "specs", from.records, readSpecs)
	query := memberQuery{portSubset: from.portSubset, specs: specs, zone: b.in.Zone, offline: b.view.Offline()}

	m := b.view.roster(from.records).members(query)
	if from.pinned {
		m = members{standbyNodes: m.standbyNodes}
	}

	callers, _ := memo(b, "callers", from.records, readCallers)
	m.callers = max(0, callers.Count)

	if specs.Policy.For(from.port).WithDefaults().Zones == traffic.ZonesProportional {
		m.zoneCallers = min(max(0, callers.Zones[b.in.Zone]), 1)
	}

	return m
}

// readCallers returns a service's caller counts, as reported by the servers.
func readCallers(_ *builder, r records) (callers traffic.Callers) {
	data, _ := r.get("callers")
	if json.Unmarshal(data, &callers) != nil {
		return traffic.Callers{}
	}

	return callers
}

// hasEndpoints reports whether a cluster of the layout will have endpoints.
func (b *builder) hasEndpoints(cluster string) bool {
	from, ok := b.members[cluster]
	if !ok || from.pinned {
		return len(b.clusters[cluster].Endpoints) > 0
	}

	m, _ := memo(b, "members", from, readMembers)

	return len(m.endpoints) > 0
}

// members returns the result of a query, which it computes once for all callers of the service.
func (r *roster) members(query memberQuery) members {
	previous, ok := r.selected[query.portSubset]
	if ok && reflect.DeepEqual(previous.query, query) {
		return previous.members
	}

	if !ok {
		previous = r.inherited[query.portSubset]
	}

	m := r.selectMembers(query)
	if slices.Equal(m.endpoints, previous.members.endpoints) {
		m.endpoints = previous.members.endpoints
	}

	if r.selected == nil {
		r.selected = map[portSubset]selectedMembers{}
	}

	r.selected[query.portSubset] = selectedMembers{query, m}

	return m
}

func (r *roster) selectMembers(query memberQuery) members {
	if query.subset != "" {
		whole := query
		whole.subset = ""

		m := r.members(whole)
		m.endpoints = inSubset(m.endpoints, query.subset)
		m.lastResort = inSubset(m.lastResort, query.subset)

		return m
	}

	specs := query.specs
	port, _ := specs.Service.Port(query.port)

	m := members{
		roleHolders:  roleHolders(specs, r.instances),
		peerRoles:    peerRoles(specs, query.port, r.instances),
		nonMembers:   nonMembers(specs, port, r.instances),
		candidates:   r.roleCandidates(specs, port),
		standbyNodes: standbyNodes(r.instances),
	}
	m.addEndpoints(query, port, r.resolved(specs))

	if !query.offline { // a later drain or failed check would go unnoticed, so readiness probes take over
		m.lastResort = lastResort(specs, port, r.instances)
	}

	return m
}

func inSubset(all []proxy.Endpoint, subset string) (selected []proxy.Endpoint) {
	for _, ep := range all {
		if subset != "" && ep.In(subset) {
			selected = append(selected, ep)
		}
	}

	return selected
}

// addEndpoints adds the usable instances. Healthy instances are in tier 0. Instances whose node has lost its lease
// are in tier 1, and are used only if there is nothing better. Critical and draining instances, and those
// without a status, are omitted, but still count toward the weights of this host's zone.
func (m *members) addEndpoints(query memberQuery, port catalog.ServicePort, all []catalog.Endpoint) {
	membership := query.specs.Membership(query.port)
	usable := make([]proxy.Endpoint, 0, len(all))

	for _, e := range all {
		ep, ok := endpoint(e, port)
		if !ok {
			continue
		}

		subsets := membership.Subsets(e.Instance)
		if query.zone != "" && e.Instance.Zone == query.zone {
			m.addZoneWeight(max(e.Instance.Weight, 1), subsets)
		}

		if e.Stale {
			subsets = membership.Serving(e)
		}

		if e.Tier() != catalog.TierRefused {
			ep.Subsets = strings.Join(subsets, ",")
			usable = append(usable, ep)
		}
	}

	slices.SortFunc(usable, func(a, b proxy.Endpoint) int {
		return cmp.Or(cmp.Compare(a.Tier, b.Tier), cmp.Compare(a.Node, b.Node), cmp.Compare(a.Instance, b.Instance))
	})

	if len(usable) > 0 {
		m.endpoints = slices.Clip(usable)
	}
}

func (m *members) addZoneWeight(weight int, subsets []string) {
	m.zoneWeight += weight

	for _, subset := range subsets {
		if m.subsetZoneWeights == nil {
			m.subsetZoneWeights = map[string]int{}
		}

		m.subsetZoneWeights[subset] += weight
	}
}

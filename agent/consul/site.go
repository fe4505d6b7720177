package consul

import (
	"encoding/json"
	"fmt"
	"slices"

	"github.com/meshd/meshd/agent/problems"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/internal/platform/consul"
)

// Site returns what a host knows about datacenter names. datacenter is the configured name of its own, or "".
func Site(datacenter string, seen *view.Snapshot) source.Site {
	site := source.Site{Datacenter: datacenter, PeersKnown: seen.Has(view.Peers())}
	for name := range seen.Items(view.Peers()) {
		site.Peers = append(site.Peers, name)
	}

	return site
}

// DatacenterProblems returns the reasons why calls for a Consul datacenter fail or may reach the wrong one. reported is the
// name that the host's Consul API reports, or "" if there is no such API.
func DatacenterProblems(site source.Site, reported string, services []source.Service, seen *view.Snapshot) []catalog.Problem {
	var all problems.List

	federated := slices.ContainsFunc(site.Peers, func(peer string) bool { return routeTo(seen, peer).Datacenter })

	switch {
	case reported == "":
	case slices.Contains(site.Peers, consul.Label(reported)):
		all.Add(catalog.ProblemDatacenter, "name-conflict", catalog.SeverityError, "",
			"a peer mesh has this host's datacenter name %q, so calls and lookups can reach the wrong datacenter"+
				" → set consul_api.datacenter in agent.hcl to the local name, or rename the peer", reported)
	case site.Datacenter == "" && federated:
		all.Add(catalog.ProblemDatacenter, "unnamed", catalog.SeverityWarning, "",
			"a peer mesh is a datacenter, but this host's datacenter has no name"+
				" → set consul_api.datacenter in agent.hcl to the local name")
	}

	for _, s := range services {
		if federated && s.Registration != nil && s.Registration.LostDatacenters {
			all.AddAbout(s.Origin, catalog.ProblemDatacenter, "old-registration", catalog.SeverityWarning, s.Definition.Ref().String(),
				"%s may call local services instead of remote ones: an older agent stored it without its upstreams' datacenters"+
					" → register the service again", s.Origin)
		}

		for _, u := range s.Definition.Upstreams {
			if u.Peer() != "" {
				addDeniedUpstream(&all, site, s, u, seen)
			}
		}
	}

	return all
}

// addDeniedUpstream adds why the servers withhold an upstream, unless it is in a paired mesh that isn't used as a datacenter.
func addDeniedUpstream(all *problems.List, site source.Site, s source.Service, u catalog.Upstream, seen *view.Snapshot) {
	route := routeTo(seen, u.Peer())
	if route.TrustDomain != "" && !route.Datacenter && s.Datacenters.Of(u) == "" {
		return
	}

	var denied struct {
		Reason string `json:"reason"`
	}

	caller := s.Definition.Ref()

	data, _ := seen.Get(view.UpstreamOf(caller, u), "denied")
	if json.Unmarshal(data, &denied) != nil {
		return
	}

	// The name may be that of a single site that has never configured it.
	kind, reason := problems.PeerUpstreamDenied, denied.Reason
	if datacenter := s.Datacenters.Of(u); datacenter != "" && site.Datacenter == "" && !slices.Contains(site.Peers, u.Peer()) {
		kind = "unknown-datacenter"
		reason += fmt.Sprintf("; if %s is this datacenter, set consul_api.datacenter = %q in agent.hcl", datacenter, datacenter)
	}

	destination := catalog.WithPeer(u.Peer(), u.Ref().Short())
	all.AddAbout(destination, catalog.ProblemDatacenter, kind, catalog.SeverityWarning, caller.String(),
		"calls from %s to %s fail: %s", caller.Short(), destination, reason)
}

// routeTo returns the route to a peer mesh, or the zero value if there is none.
func routeTo(seen *view.Snapshot, peer string) peers.Route {
	var route peers.Route

	data, _ := seen.Get(view.Peers(), peer)
	if json.Unmarshal(data, &route) != nil {
		return peers.Route{}
	}

	return route
}

package plan

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/internal/abbrev"
	"github.com/meshd/meshd/proxy"
)

// upstreamCluster adds the cluster that an upstream's listener leads to, and returns its name.
func (b *builder) upstreamCluster(source catalog.Name, u catalog.Upstream) string {
	if u.Subset == "" && u.Instance == "" {
		return b.cluster(source, u.Ref(), u)
	}
	name, problem := b.selection(source, u)
	if problem != "" {
		b.problem(name, "%s", problem)
	}
	return name
}

// selection adds the cluster for an upstream that selects a subset or an instance, and returns its name. The cluster has only those
// instances, and neither a route nor failover, so its calls can't go anywhere else. problem explains a selection that matches nothing.
func (b *builder) selection(source catalog.Name, u catalog.Upstream) (name, problem string) {
	whole := b.clusters[b.cluster(source, u.Ref(), catalog.Upstream{Service: u.Service, Port: u.Port})]
	part := "#" + u.Subset
	if u.Instance != "" {
		part = "#instance/" + u.Instance
	}
	if name = whole.Name + part; u.Peer() != "" { // PeerOf expects the peer mesh at the end
		name = strings.TrimSuffix(whole.Name, "@"+u.Peer()) + part + "@" + u.Peer()
	}
	c, done := b.clusters[name]
	if !done {
		c = narrowed(whole, name, u.Subset)
		if from, ok := b.members[whole.Name]; ok {
			from.subset, from.pinned = u.Subset, u.Subset == ""
			b.members[name] = from
		}
		r := records{view: b.view, topic: view.UpstreamOf(source, u)}
		b.rolePeers(&c, r, u.Ref(), true)
		problem = b.fillSelection(&c, r, u)
	}
	c.Limits, c.Traffic.Timeouts, c.Traffic.Retry = c.Limits.Lower(u.Limits), c.Traffic.Timeouts.Lower(u.Timeouts), c.Traffic.Retry.Lower(u.Retry)
	b.clusters[name] = c
	return name, problem
}

// narrowed returns the cluster for one subset of a port's cluster. It has no endpoints if subset is empty.
func narrowed(whole proxy.Cluster, name, subset string) proxy.Cluster {
	settings := whole.Traffic.Settings.WithoutFailover()
	settings.DefaultSubset = subset
	c := whole
	c.Name, c.Limits, c.Failover, c.Endpoints = name, settings.Limits.Limits, nil, nil
	c.Traffic = traffic.Plan{Source: whole.Traffic.Source, Node: whole.Traffic.Node, Settings: settings, Overlay: traffic.Overlay{Drill: whole.Traffic.Drill}}
	c.Traffic.Unrouted = hasRuleLimits(whole.Traffic)
	c.Roles = narrowedRoles(whole.Roles, subset)
	c.Endpoints = inSubset(whole.Endpoints, subset) // only a peer mesh's endpoints are in the layout
	return c
}

// fillSelection adds the instance that an upstream selects, whatever its health. It returns why the upstream selects nothing, or "".
func (b *builder) fillSelection(c *proxy.Cluster, r records, u catalog.Upstream) (problem string) {
	specs := b.specs(r)
	port, exists := specs.Service.Port(c.Port)
	if !exists || u.Peer() != "" || c.Denied != "" { // the port's own cluster has the problem; a peer mesh doesn't list its subsets
		return ""
	}
	service := u.Ref().Short()
	if u.Subset != "" {
		subsets := specs.Policy.For(c.Port).Subsets
		if _, defined := subsets[u.Subset]; !defined {
			names := slices.Sorted(maps.Keys(subsets))
			hint := didYouMean(catalog.Closest(u.Subset, names))

			return fmt.Sprintf("service %s has no subset or role %q%s: define it in the service's service_policy%s", service, u.Subset, available(names), hint)
		}
		return ""
	}
	matches, _ := memo(b, "selected instances", instanceSelector{r, port, u.Instance}, selectInstances)
	var names []string
	for _, ep := range matches {
		names = append(names, ep.Node+"/"+ep.Instance)
	}
	switch len(matches) {
	case 0:
		return fmt.Sprintf("service %s has no instance with the node or ID %q: see meshctl instances", service, u.Instance)
	case 1:
		c.Endpoints = matches
		return ""
	default: // a guess could send writes to the wrong database
		return fmt.Sprintf("%q matches several instances of %s%s: specify one as NODE/ID", u.Instance, service, available(names))
	}
}

type instanceSelector struct {
	records  records
	port     catalog.ServicePort
	selector string
}

func selectInstances(b *builder, by instanceSelector) (matches []proxy.Endpoint) {
	for _, e := range b.view.roster(by.records).instances {
		if !e.Instance.SelectedBy(by.selector) {
			continue
		}

		if ep, ok := memberEndpoint(e.Instance, by.port); ok {
			matches = append(matches, ep)
		}
	}

	return matches
}

func readSelectors(b *builder, service catalog.Name) []string {
	return b.view.Directory().Selectors(service)
}

// available formats a few of the valid choices for a message.
func available(names []string) string {
	const most = 5
	slices.Sort(names)
	if len(names) == 0 {
		return ""
	}
	return " (available: " + abbrev.List(names, most) + ")"
}

// selectedDestinations returns a destination for each subset and instance of a service that has virtual addresses of its own, and adds
// their clusters. numbers are the port numbers that select the port.
func (b *builder) selectedDestinations(source, service catalog.Name, port string, numbers []uint16) (all []proxy.Destination) {
	selectors, _ := memo(b, "selectors", service, readSelectors)
	specs := b.specs(records{view: b.view, topic: view.Upstream(source, service)})
	for _, selector := range selectors {
		u := catalog.Upstream{Service: service.String(), Port: port, Instance: selector}
		if slices.Contains(specs.Policy.SubsetNames(), selector) {
			u.Subset, u.Instance = selector, ""
		}
		cluster, _ := b.selection(source, u) // no upstream is misconfigured if a name is out of date
		addresses := b.addresses(view.Owner{Service: service, Selector: selector})
		all = append(all, proxy.Destination{Cluster: cluster, Addresses: addresses, Ports: numbers, Instance: true, Selector: selector})
	}
	return all
}

//go:build integration

package consultest_test

import (
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/cmd/meshctl/consulimport"
	ct "github.com/meshd/meshd/tests/interop/consultest"
)

// A branch is one share of a request's traffic in Consul.
type branch struct {
	share float64
	// targets are the primary target, followed by its failover targets.
	targets []*api.DiscoveryTarget
}

// consulBranches follows a request through the discovery chain that Consul compiled. Consul has already resolved the
// redirects, default subsets, nested splits and failovers.
func consulBranches(chain *api.CompiledDiscoveryChain, request probe) []branch {
	node := chain.StartNode
	for _, route := range chain.Nodes[node].Routes {
		if routeMatches(route.Definition.Match, request) {
			node = route.NextNode
			break
		}
	}

	splits := chain.Nodes[node].Splits
	if len(splits) == 0 {
		splits = []*api.DiscoverySplit{{Weight: 100, NextNode: node}}
	}

	var branches []branch
	for _, split := range splits {
		if split.Weight == 0 {
			continue
		}

		resolver := chain.Nodes[split.NextNode].Resolver
		ids := []string{resolver.Target}
		if resolver.Failover != nil {
			ids = append(ids, resolver.Failover.Targets...)
		}

		next := branch{share: float64(split.Weight) / 100}
		for _, id := range ids {
			next.targets = append(next.targets, chain.Targets[id])
		}
		branches = append(branches, next)
	}

	return branches
}

// routeMatches stands in for Envoy's matching of the conditions that scenario.match generates.
func routeMatches(match *api.ServiceRouteMatch, request probe) bool {
	if match == nil || match.HTTP == nil {
		return true
	}

	m := match.HTTP

	return strings.HasPrefix(request.path, m.PathPrefix) &&
		(m.PathExact == "" || m.PathExact == request.path) &&
		(m.PathRegex == "" || regexp.MustCompile("^(?:"+m.PathRegex+")$").MatchString(request.path)) &&
		(len(m.Methods) == 0 || slices.Contains(m.Methods, request.method)) &&
		(len(m.Header) == 0 || m.Header[0].Exact == request.group) &&
		(len(m.QueryParam) == 0 || m.QueryParam[0].Name+"="+m.QueryParam[0].Exact == request.query)
}

// A setting is a field of a config entry, as the import report names it.
type setting struct{ Where, Field string }

func subsetSetting(target *api.DiscoveryTarget, field string) setting {
	return setting{api.ServiceResolver + "/" + target.Service, "Subsets." + target.ServiceSubset + "." + field}
}

// An oracle computes destinations from Consul's health queries. Without a report, they are Consul's own. With one,
// it also applies the change that each entry announces, so an entry can't excuse any other difference.
type oracle struct {
	t      *testing.T
	consul *api.Client
	phase  phase
	report []consulimport.Note

	// applied are the reported settings that changed a result.
	applied []setting
}

// destinations omits the shares whose destinations the report leaves open.
func (o *oracle) destinations(branches []branch) destinations {
	result := destinations{}

	for _, b := range branches {
		if instances, known := o.firstAvailable(b.targets); known {
			result.add(instances, b.share)
		}
	}

	return result
}

func (o *oracle) firstAvailable(targets []*api.DiscoveryTarget) (instances []string, known bool) {
	for _, target := range targets {
		// The importer evaluates a regular expression once, so later registrations don't follow it.
		filter := subsetSetting(target, "Filter")
		if o.phase == changed && strings.Contains(target.Subset.Filter, " matches ") && o.reported(filter) {
			o.applied = append(o.applied, filter)
			return nil, false
		}

		if instances = o.instances(target); len(instances) > 0 {
			break
		}
	}

	return instances, true
}

func (o *oracle) instances(target *api.DiscoveryTarget) []string {
	query, onlyPassing := o.consul.Health().Connect, target.Subset.OnlyPassing

	run := func() []string {
		entries, _, err := query(target.Service, "", onlyPassing, &api.QueryOptions{Filter: target.Subset.Filter})
		ct.Check(o.t, err)

		return usableInstances(entries)
	}
	instances := run()

	apply := func(changed setting) {
		if after := run(); !slices.Equal(instances, after) {
			instances = after
			o.applied = append(o.applied, changed)
		}
	}
	if field := subsetSetting(target, "OnlyPassing"); o.reported(field) {
		onlyPassing = false
		apply(field)
	}
	if field := subsetSetting(target, "Filter"); o.reported(field) {
		query = o.consul.Health().Service // the filter reads the service instead of its sidecar
		apply(field)
	}

	return instances
}

func (o *oracle) reported(s setting) bool {
	return slices.ContainsFunc(o.report, func(n consulimport.Note) bool { return s == setting{n.Where, n.Field} })
}

// usableInstances returns the sorted IDs of the instances that aren't critical. A sidecar stands for its instance.
func usableInstances(entries []*api.ServiceEntry) (ids []string) {
	for _, entry := range entries {
		if entry.Checks.AggregatedStatus() != api.HealthCritical {
			ids = append(ids, strings.TrimSuffix(entry.Service.ID, "-sidecar-proxy"))
		}
	}
	slices.Sort(ids)

	return ids
}

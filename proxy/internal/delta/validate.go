package delta

import (
	"slices"

	"github.com/meshd/meshd/proxy"
)

// Validate returns the same as after.Validate, provided that before is valid.
func Validate(before, after proxy.Config) error {
	return compare(&before, &after).validate(&before, &after)
}

func (d *difference) validate(before, after *proxy.Config) error {
	if !d.settings && len(d.kinds) == 0 {
		return nil
	}

	sameDomain := after.TrustDomain != "" && after.TrustDomain == before.TrustDomain
	if sameDomain && !d.duplicates && d.excerpt(after).Validate() == nil {
		return nil
	}

	// The paths in an error must refer to the whole plan.
	return after.Validate()
}

// excerpt returns a smaller plan that is valid only if config is. It has what changed, and what that could conflict with.
func (d *difference) excerpt(config *proxy.Config) proxy.Config {
	excerpt := *config
	excerpt.Inbounds = d.changed.Inbounds
	excerpt.Policies = d.changed.Policies
	excerpt.Clusters = slices.Clone(d.changed.Clusters)

	if !d.kinds[proxy.PartEgress] {
		excerpt.Egress = nil
	}

	// Listeners, gateways and clusters refer to each other by name.
	allReferences := d.kinds[proxy.PartListener] || d.kinds[proxy.PartGateway] || d.kinds[proxy.PartCluster] && len(d.dropped) > 0
	if !allReferences {
		excerpt.Listeners = nil
		excerpt.Gateways = nil
	}

	included, referenced := map[string]bool{}, map[string]bool{}
	checked := map[sliceID[proxy.Endpoint]]bool{}

	for i := range excerpt.Clusters {
		cluster := &excerpt.Clusters[i]
		included[cluster.Name] = true

		for _, name := range cluster.Failover {
			referenced[name] = true
		}

		for _, other := range cluster.Traffic.Others {
			referenced[cluster.ClusterOf(other.Target())] = true
		}

		id := identify(cluster.Endpoints)
		if checked[id] && cluster.Denied == "" {
			cluster.Endpoints = nil
		}

		checked[id] = true
	}

	for i := range config.Clusters {
		cluster := &config.Clusters[i]

		switch {
		case included[cluster.Name]:
		case allReferences:
			unchanged := *cluster
			unchanged.Endpoints = nil
			excerpt.Clusters = append(excerpt.Clusters, unchanged)
		case referenced[cluster.Name]:
			excerpt.Clusters = append(excerpt.Clusters, proxy.Cluster{Name: cluster.Name, Service: cluster.Service, Port: cluster.Port})
		}
	}

	return excerpt
}

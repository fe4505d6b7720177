package delta

import (
	"slices"
	"strings"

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
	dropped := map[string]bool{}

	for _, key := range d.dropped {
		if name, ok := strings.CutPrefix(key, proxy.Part{Kind: proxy.PartCluster}.Key()); ok {
			dropped[name] = true
		}
	}

	excerpt := *config
	excerpt.Inbounds = d.changed.Inbounds
	excerpt.Policies = d.changed.Policies
	excerpt.Listeners = d.affectedListeners(config, dropped)
	excerpt.Clusters = slices.Clone(d.changed.Clusters)

	if !d.kinds[proxy.PartEgress] {
		excerpt.Egress = nil
	}

	if len(excerpt.Listeners)+len(dropped) == 0 && !d.kinds[proxy.PartGateway] {
		excerpt.Gateways = nil
	}

	included := map[string]bool{}
	checked := map[sliceID[proxy.Endpoint]]bool{}

	for i := range excerpt.Clusters {
		cluster := &excerpt.Clusters[i]
		included[cluster.Name] = true

		id := identify(cluster.Endpoints)
		if checked[id] && cluster.Denied == "" {
			cluster.Endpoints = nil
		}

		checked[id] = true
	}

	for i := 0; len(dropped) > 0 && i < len(config.Clusters); i++ {
		if cluster := &config.Clusters[i]; !included[cluster.Name] && containsAny(dropped, clusterReferences(cluster)) {
			return *config // it is invalid
		}
	}

	referenced := references(&excerpt)

	for i := 0; len(referenced) > 0 && i < len(config.Clusters); i++ {
		if cluster := &config.Clusters[i]; referenced[cluster.Name] && !included[cluster.Name] {
			excerpt.Clusters = append(excerpt.Clusters, proxy.Cluster{Name: cluster.Name, Service: cluster.Service, Port: cluster.Port})
		}
	}

	return excerpt
}

// affectedListeners returns the listeners that have changed, that share an address with one that has, or that refer to something that may
// be gone. dropped has the names of the removed clusters.
func (d *difference) affectedListeners(config *proxy.Config, dropped map[string]bool) (affected []proxy.Listener) {
	if len(d.changed.Listeners)+len(dropped) == 0 && !d.kinds[proxy.PartGateway] {
		return nil
	}

	places := map[[2]string]bool{}
	for i := range d.changed.Listeners {
		places[placeOf(&d.changed.Listeners[i])] = true
	}

	for i := range config.Listeners {
		l := &config.Listeners[i]
		if places[placeOf(l)] || l.Kind == proxy.ListenGateway || len(dropped) > 0 && containsAny(dropped, listenerReferences(l)) {
			affected = append(affected, *l)
		}
	}

	return affected
}

// placeOf returns the same for any two listeners whose addresses conflict.
func placeOf(l *proxy.Listener) [2]string {
	if path, ok := l.UnixPath(); ok {
		return [2]string{path}
	}

	return [2]string{l.Address, l.Network}
}

// references returns the names of the clusters that a plan's listeners, gateways and clusters refer to.
func references(config *proxy.Config) map[string]bool {
	var names []string

	for i := range config.Listeners {
		names = append(names, listenerReferences(&config.Listeners[i])...)
	}

	for i := range config.Gateways {
		names = append(names, config.Gateways[i].Clusters...)
	}

	for i := range config.Clusters {
		names = append(names, clusterReferences(&config.Clusters[i])...)
	}

	set := make(map[string]bool, len(names))
	for _, name := range names {
		set[name] = true
	}

	return set
}

func listenerReferences(l *proxy.Listener) []string {
	names := []string{l.Cluster}
	for i := range l.Destinations {
		names = append(names, l.Destinations[i].Cluster)
	}

	return names
}

func clusterReferences(cluster *proxy.Cluster) []string {
	names := slices.Clip(cluster.Failover)
	for _, other := range cluster.Traffic.Others {
		names = append(names, cluster.ClusterOf(other.Target()))
	}

	return names
}

func containsAny(set map[string]bool, names []string) bool {
	return slices.ContainsFunc(names, func(name string) bool { return set[name] })
}

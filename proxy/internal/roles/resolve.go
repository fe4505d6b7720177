package roles

import (
	"cmp"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
)

// Resolved returns the latest plan with the endpoints and role holders that probes have found.
func (t *Tracker) Resolved() proxy.Config {
	t.mu.Lock()
	defer t.mu.Unlock()

	config := t.plan.Load().Config
	if len(t.groups) == 0 {
		return config
	}

	config.Clusters = slices.Clone(config.Clusters)

	for i, cluster := range config.Clusters {
		if cluster.Roles == nil || cluster.Denied != "" {
			continue
		}

		g := t.groups[groupKey{cluster.Roles.Source, cluster.Service}]
		if g.verdicts != nil {
			config.Clusters[i] = resolveCluster(cluster, g.verdicts)
			resolvePeers(&config.Clusters[i], cluster.RoleHolders, g.takenOver)
		}
	}

	return config
}

func resolveCluster(cluster proxy.Cluster, verdicts map[memberKey]verdict) proxy.Cluster {
	planned := cluster.RoleHolders
	cluster.Endpoints = nil
	cluster.RoleHolders = map[string][]string{}

	for _, role := range cluster.Roles.Declared {
		if !role.KeepSessions {
			cluster.RoleHolders[role.Name] = []string{}
		}
	}

	for _, candidate := range cluster.Roles.Candidates {
		v := verdicts[keyOf(candidate.RoleMember)]

		name := candidate.Node + "/" + candidate.Instance
		if v.byPlan {
			v.retains = slices.Contains(planned[v.claimed], name)
		}

		if holders, ok := cluster.RoleHolders[v.claimed]; ok && v.retains {
			cluster.RoleHolders[v.claimed] = append(holders, name)
		}

		if v.claimed != candidate.Role {
			cluster.SubsetZoneWeights = nil // they count the former holders
		}

		if !v.usable || candidate.Endpoint == (proxy.Endpoint{}) {
			continue
		}

		endpoint := resolveEndpoint(&cluster, candidate, v)
		if endpoint.In(cluster.Roles.Subset) {
			cluster.Endpoints = append(cluster.Endpoints, endpoint)
		}
	}

	return cluster
}

func resolveEndpoint(cluster *proxy.Cluster, candidate proxy.RoleCandidate, v verdict) proxy.Endpoint {
	endpoint := candidate.Endpoint
	endpoint.Tier = v.tier
	endpoint.Subsets = cmp.Or(candidate.Subsets[v.serves], candidate.Subsets[""])

	if v.claimed == candidate.Role && !v.ownName {
		return endpoint
	}

	// Calls use the role's server name, so the instance's own proxy still has the last word.
	id := candidate.Instance
	if _, ok := cluster.Roles.Declared.Find(v.claimed); ok && !v.ownName {
		id = catalog.RoleID(id, v.claimed)
	}

	endpoint.ServerName = proxy.ServerName(cluster.Port, id, cluster.Service.Name, cluster.Service.Namespace)

	return endpoint
}

// resolvedRoles returns the value of proxy.RoleQuery.Resolved. If several local services call a service, one of them speaks for all.
func (t *Tracker) resolvedRoles() (all []proxy.ResolvedRole) {
	t.mu.Lock()
	defer t.mu.Unlock()

	chosen := map[catalog.Name]groupKey{}

	for key, g := range t.groups {
		service := serviceName(key.service)

		other, taken := chosen[service]
		if g.verdicts != nil && (!taken || key.source.String() < other.source.String()) {
			chosen[service] = key
		}
	}

	for service, key := range chosen {
		for at, v := range t.groups[key].verdicts {
			instance := catalog.InstanceKey{Service: service, Node: at.node, ID: at.instance}
			all = append(all, proxy.ResolvedRole{Key: instance, Role: v.serves, Usable: v.usable, Tier: v.tier})
		}
	}

	return all
}

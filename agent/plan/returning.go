package plan

import (
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy"
)

// returning reports whether a node has booted and passed a readiness probe while the servers are down. Its role claims are stale, but
// its instances serve calls without a role like any healthy instance.
func (r *roster) returning(node string) bool {
	lease, ok := r.records[leasePrefix+node]
	return ok && lease.returning
}

// resolved returns the instances as callers use them without role probes.
func (r *roster) resolved(specs traffic.Specs) []catalog.Endpoint {
	if len(specs.Policy.Roles) == 0 {
		return r.instances
	}

	all := specs.ResolveRoles(r.instances) // a copy, without the stale claims

	for i, e := range all {
		if r.returning(e.Instance.Node) {
			all[i].Stale = false
			all[i].Instance.Ports = portsWithoutRole(r.instances[i].Instance)
		}
	}

	return all
}

// portsWithoutRole returns an instance's ports under its own server names, which work even if it has booted into another role.
func portsWithoutRole(instance catalog.Instance) []catalog.InstancePort {
	ports := slices.Clone(instance.Ports)

	for i, port := range ports {
		if port.ServerName == proxy.RoleServerName(instance, port.Name) {
			ports[i].ServerName = proxy.ServerName(port.Name, instance.ID, instance.Service, instance.Ref().Namespace)
		}
	}

	return ports
}

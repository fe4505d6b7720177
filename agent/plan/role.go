package plan

import (
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy"
)

// itemRoles is the key of a service policy's roles. They are an item of their own, next to the policy.
const itemRoles = "roles"

// EnforcesRole reports whether a local instance has a role that its service's policy declares. It then registers its ports under
// their proxy.RoleServerName.
func EnforcesRole(d catalog.Definition, seen View) bool {
	_, declared := declaredRole(d, seen)
	return declared
}

func declaredRole(d catalog.Definition, seen View) (traffic.Role, bool) {
	name := d.Meta[catalog.MetaRole]
	if name == "" {
		return traffic.Role{}, false
	}
	quiet := &builder{} // specs reports parse errors
	return spec[traffic.Roles](quiet, records{view: seen, topic: view.Traffic(d.Ref())}, itemRoles).Find(name)
}

// roleInbound adds the second name of a port, if its instance has a role. The name exists even if the policy doesn't declare the role,
// so that removing the declaration closes no sessions.
func (b *builder) roleInbound(d catalog.Definition, port proxy.Inbound) {
	name := d.Meta[catalog.MetaRole]
	if catalog.CheckLabel(name) != nil {
		return
	}
	role, declared := declaredRole(d, b.view)
	in := port.ForRole(name, !declared || role.KeepSessions)
	if _, taken := b.inbounds[in.ServerName]; !taken {
		b.inbounds[in.ServerName] = in
	}
}

// roleHolders returns the value of proxy.Cluster.RoleHolders.
func roleHolders(specs traffic.Specs, instances []catalog.Endpoint) (holders map[string][]string) {
	for _, role := range specs.Policy.Roles {
		if role.KeepSessions {
			continue
		}
		names := []string{}
		for _, key := range specs.RoleHolders(role, instances) {
			names = append(names, key.Node+"/"+key.ID)
			if peer, _ := catalog.CutPeer(key.Node); peer != "" { // its endpoint has the role's ID
				names = append(names, key.Node+"/"+catalog.RoleID(key.ID, role.Name))
			}
		}
		if holders == nil {
			holders = map[string][]string{}
		}
		holders[role.Name] = names
	}
	return holders
}

// memberEndpoint is like endpoint, for a caller that chose the instance itself. Its sessions, such as a replica's, don't depend on the
// instance's role.
func memberEndpoint(i catalog.Instance, port catalog.ServicePort) (proxy.Endpoint, bool) {
	ep, ok := endpoint(catalog.Endpoint{Instance: i}, port)
	if ok && ep.ServerName == proxy.RoleServerName(i, port.Name) {
		ep.ServerName = proxy.ServerName(port.Name, i.ID, i.Service, i.Ref().Namespace)
	}
	return ep, ok
}

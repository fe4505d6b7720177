package plan

import (
	"slices"
	"strings"

	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy"
)

// roleUse says whether some services call a service with roles, and whether they have roles themselves.
type roleUse struct{ calls, serves bool }

func (u roleUse) or(other roleUse) roleUse {
	return roleUse{u.calls || other.calls, u.serves || other.serves}
}

func usedRoles(b *builder) (use roleUse) {
	for _, c := range b.clusters {
		use.calls = use.calls || c.Roles != nil
	}

	for service := range b.policies {
		_, declared := b.view.Get(view.Traffic(service), itemRoles)
		use.serves = use.serves || declared
	}

	return use
}

// hostRoles returns the value of proxy.Config.Roles.
func hostRoles(b *builder, use roleUse) *proxy.HostRoles {
	if use == (roleUse{}) {
		return nil
	}

	return &proxy.HostRoles{Node: b.node(), Offline: use.calls && b.view.Offline()}
}

// roleCandidates returns the value of proxy.ClusterRoles.Candidates.
func (r *roster) roleCandidates(specs traffic.Specs, port catalog.ServicePort) (all []proxy.RoleCandidate) {
	if len(specs.Policy.Roles) == 0 {
		return nil
	}

	membership := specs.Membership(port.Name)
	byKey := func(a, b catalog.Endpoint) int { return a.Instance.Key().Compare(b.Instance.Key()) }

	for _, e := range slices.SortedFunc(slices.Values(r.instances), byKey) {
		if len(e.Instance.Ports) == 0 {
			continue
		}

		candidate := proxy.RoleCandidate{RoleMember: roleMember(e), Subsets: map[string]string{}}
		candidate.Endpoint, _ = endpoint(e, port) // an instance without the port can still contest a role

		if r.returning(e.Instance.Node) {
			candidate.Endpoint.Tier = 0 // only its claim is stale
		}

		possible := []string{"", candidate.Role}
		for _, role := range specs.Policy.Roles {
			possible = append(possible, role.Name)
		}

		for _, role := range possible {
			holder := e.Instance
			holder.Meta = metaWithRole(holder.Meta, role)
			candidate.Subsets[role] = strings.Join(membership.Subsets(holder), ",")
		}

		if candidate.Role == "" { // keep the subsets that select a value that can't be a role
			candidate.Subsets[""] = strings.Join(membership.Subsets(e.Instance), ",")
		}

		all = append(all, candidate)
	}

	return all
}

func roleMember(e catalog.Endpoint) proxy.RoleMember {
	i := e.Instance
	member := proxy.RoleMember{
		Node: i.Node, Instance: i.ID, Address: i.MeshAddress,
		ServerName: proxy.ServerName(i.Ports[0].Name, i.ID, i.Service, i.Ref().Namespace),
		Healthy:    e.Status.Health.Usable(), Drained: e.Status.Drain, Stale: e.Stale, Quarantined: e.Quarantined,
	}

	if catalog.CheckLabel(i.Meta[catalog.MetaRole]) == nil {
		member.Role = i.Meta[catalog.MetaRole]
	}

	return member
}

// narrowedRoles returns proxy.Cluster.Roles for a cluster that selects a subset, or an instance if subset is empty.
func narrowedRoles(whole *proxy.ClusterRoles, subset string) *proxy.ClusterRoles {
	if whole == nil || subset == "" {
		return nil
	}

	roles := *whole
	roles.Subset = subset

	return &roles
}

// WithResolvedRole returns an instance as the proxy sees it after role probes.
func WithResolvedRole(e catalog.Endpoint, resolved proxy.ResolvedRole) catalog.Endpoint {
	e.Instance.Meta = metaWithRole(e.Instance.Meta, resolved.Role)
	e.Stale = resolved.Tier > 0

	e.Status.Health = catalog.HealthCritical
	if resolved.Usable {
		e.Status.Health = catalog.HealthPassing
	}

	return e
}

func metaWithRole(meta map[string]string, role string) map[string]string {
	return catalog.Definition{Meta: meta}.WithRole(role).Meta
}

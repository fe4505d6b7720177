package traffic

import (
	"maps"
	"slices"

	"github.com/meshd/meshd/catalog"
)

// A Role is a subset that the mesh enforces: the instances whose metadata has catalog.MetaRole set to Name. It never includes stale
// instances, and an instance's proxy accepts calls for the role only while the instance has it. See proxy/internal/roles/DESIGN.md.
type Role struct {
	Name string `json:"name"`
	// Exclusive means that no instance holds the role while several claim it.
	Exclusive bool `json:"exclusive,omitzero"`
	// KeepSessions leaves an instance's sessions open when it loses the role.
	KeepSessions bool `json:"keep_sessions,omitzero"`
}

// Roles are the instance roles of one service.
type Roles []Role

// Validate reports every problem with the roles; see catalog.FieldErrors.
func (all Roles) Validate() error {
	var c checker
	c.roleNames(all)
	return c.Err()
}

// Find returns the role with the given name.
func (all Roles) Find(name string) (Role, bool) {
	if i := slices.IndexFunc(all, func(r Role) bool { return r.Name == name }); i >= 0 {
		return all[i], true
	}
	return Role{}, false
}

// Claims are the instances that report a role, whatever their health.
type Claims struct {
	// Current are on nodes that hold their lease. The claims in Stale may be outdated.
	Current, Stale []catalog.InstanceKey
}

// Claims returns the sorted claims to the role among a service's instances.
func (r Role) Claims(instances []catalog.Endpoint) (c Claims) {
	for _, e := range instances {
		switch {
		case e.Instance.Meta[catalog.MetaRole] != r.Name || len(e.Instance.Ports) == 0:
		case e.Stale:
			c.Stale = append(c.Stale, e.Instance.Key())
		default:
			c.Current = append(c.Current, e.Instance.Key())
		}
	}
	slices.SortFunc(c.Current, catalog.InstanceKey.Compare)
	slices.SortFunc(c.Stale, catalog.InstanceKey.Compare)
	return c
}

// Contested reports whether several instances claim an exclusive role. Stale claims don't count, or the failure of a primary's host
// would block the failover.
func (r Role) Contested(c Claims) bool { return r.Exclusive && len(c.Current) > 1 }

// Retained returns the instances whose open sessions may continue. A lost lease alone doesn't end them, because it more often means
// that the control plane is unreachable than that the role has moved.
func (r Role) Retained(c Claims) []catalog.InstanceKey {
	if r.Exclusive && len(c.Current) > 0 {
		return c.Current
	}
	return slices.Concat(c.Current, c.Stale)
}

// Resolve returns a service's instances without the roles that they claim but can't take new calls for, because the instance is stale or
// the role is contested. That removes them from every subset that selects the role. instances is not modified.
func (all Roles) Resolve(instances []catalog.Endpoint) []catalog.Endpoint {
	if len(all) == 0 {
		return instances
	}
	resolved := slices.Clone(instances)
	for _, r := range all {
		contested := r.Contested(r.Claims(instances))
		for i, e := range instances {
			if e.Instance.Meta[catalog.MetaRole] == r.Name && (contested || e.Stale) {
				resolved[i].Instance.Meta = maps.Clone(e.Instance.Meta)
				delete(resolved[i].Instance.Meta, catalog.MetaRole)
			}
		}
	}
	return resolved
}

// WithoutRoles returns the policy with ordinary subsets instead of its roles. Servers send the roles to agents separately.
func (p ServicePolicy) WithoutRoles() ServicePolicy {
	p.Settings = ServicePolicy{Settings: p.Settings, Roles: p.Roles}.base()
	p.Roles, p.RolePeers = nil, nil
	return p
}

// SubsetNames returns the sorted names of the policy's roles and of its subsets on any port.
func (p ServicePolicy) SubsetNames() (names []string) {
	for _, s := range p.scopes() {
		names = slices.AppendSeq(names, maps.Keys(s.all.Subsets))
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// base returns the service-wide settings, with a subset for each role and subset rule.
func (p ServicePolicy) base() Settings {
	s := p.Settings
	if len(p.Roles)+len(p.SubsetRules) > 0 {
		s.Subsets = maps.Collect(maps.All(s.Subsets))
	}
	for _, r := range p.Roles {
		s.Subsets[r.Name] = r.selector()
	}
	for _, r := range p.SubsetRules {
		s.Subsets[r.Name] = r.subset()
	}
	return s
}

func (r Role) selector() map[string]string { return map[string]string{catalog.MetaRole: r.Name} }

func (c *checker) roleNames(all Roles) {
	for i, r := range all {
		at := index("roles", i) + ".name"
		c.Under(at, catalog.CheckLabel(r.Name))
		if _, twice := all[:i].Find(r.Name); twice {
			c.Add(at, "%q is listed twice: remove one", r.Name)
		}
	}
}

// roles checks a policy's roles, and rejects the settings that could send a role's calls to an instance without it.
func (c *checker) roles(p ServicePolicy) {
	c.rolePeers(p)
	if len(p.Roles) == 0 {
		return
	}
	c.roleNames(p.Roles)
	if n := len(p.base().Subsets); n > maxList {
		c.Add("roles", "the policy has %d roles and subsets, but at most %d are allowed", n, maxList)
	}
	const noFallback = "cannot be combined with roles, because calls for a role must never reach other instances: remove one of them"
	for _, s := range p.scopes() {
		if len(s.written.Failover) > 0 {
			c.Add(s.at+"failover", noFallback)
		}
		if len(s.written.FailoverRules) > 0 {
			c.Add(s.at+"failover_rules", noFallback)
		}
		if s.written.PeerFailover != nil {
			c.Add(s.at+"peer_failover", noFallback)
		}
		for _, r := range p.Roles {
			if subset, ok := s.written.Subsets[r.Name]; ok && !maps.Equal(subset, r.selector()) {
				c.Add(s.at+"subsets."+r.Name, "conflicts with the role of the same name, which selects the instances with role = %q: remove or rename the subset", r.Name)
			}
		}
	}
}

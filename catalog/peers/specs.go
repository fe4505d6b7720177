package peers

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
)

// safeDefault is the entry in Service.DefaultSubsets for a port that has a rollout, but no default subset.
const safeDefault = "mesh-rollout"

// A Selection is the part of a service's policy and rollout that decides which instances serve a call.
type Selection struct {
	Subsets
	// Ports override Subsets, by port name.
	Ports map[string]Subsets `json:"ports,omitempty"`
	Roles traffic.Roles      `json:"roles,omitempty"`
	Shift *traffic.Shift     `json:"shift,omitempty"`
}

// Subsets are the fields of traffic.Settings that select instances.
type Subsets struct {
	Selectors map[string]map[string]string `json:"subsets,omitempty"`
	Default   string                       `json:"default_subset,omitempty"`
}

func (s Subsets) settings() traffic.Settings {
	return traffic.Settings{Subsets: s.Selectors, DefaultSubset: s.Default}
}

// Specs returns the service's traffic configuration as it applies to the importing mesh's calls: its subsets, roles and
// rollout. Callers route with it as they do with a local service's.
func (s Service) Specs() traffic.Specs {
	specs := traffic.Specs{Service: s.Spec, Policy: traffic.ServicePolicy{Namespace: s.Spec.Namespace, Name: s.Spec.Name}}

	selection := s.Selection
	if selection == nil { // there is no policy, or the peer mesh runs 0.7.0
		selection = &Selection{Ports: map[string]Subsets{}}
		for port, subset := range s.DefaultSubsets {
			selection.Ports[port] = Subsets{Default: subset}
		}
	}

	specs.Policy.Settings = selection.settings()
	specs.Policy.Roles = selection.Roles

	for _, port := range slices.Sorted(maps.Keys(selection.Ports)) {
		specs.Policy.Ports = append(specs.Policy.Ports, traffic.PortSettings{Name: port, Settings: selection.Ports[port].settings()})
	}

	if selection.Shift != nil {
		specs.Shift = new(*selection.Shift)
		specs.Shift.Except = nil // it would name the peer mesh's rules
	}

	return specs
}

// Port returns one of the instance's ports.
func (i Instance) Port(name string) (Port, bool) {
	at := slices.IndexFunc(i.Ports, func(p Port) bool { return p.Name == name })
	if at < 0 {
		return Port{}, false
	}

	return i.Ports[at], true
}

// Usable reports whether the instance takes new calls.
func (i Instance) Usable() bool {
	return i.Tier == catalog.TierServing || i.Tier == catalog.TierStale
}

// AllSubsets returns the subsets that the port belongs to, including those that a rollout derives.
func (p Port) AllSubsets() []string {
	if len(p.RolloutSubsets) > 0 {
		return p.RolloutSubsets
	}

	return p.Subsets
}

// Serving returns the usable instances of a traffic.Target.
func (s Service) Serving(port, subset string) (all []Instance) {
	for _, instance := range s.Instances {
		p, ok := instance.Port(port)
		if ok && instance.Usable() && (subset == "" || slices.Contains(p.AllSubsets(), subset)) {
			all = append(all, instance)
		}
	}

	return all
}

// Select sets the fields that decide which instances serve a call. On entry, each Port.Subsets must hold the result of
// specs.Membership.
func (s *Service) Select(specs traffic.Specs) {
	if specs.Policy.Name == "" && specs.Shift == nil {
		return
	}

	base := specs.Policy.For("")
	s.Selection = &Selection{Subsets: Subsets{base.Subsets, base.DefaultSubset}, Ports: map[string]Subsets{}, Roles: specs.Policy.Roles}

	for _, port := range specs.Policy.Ports {
		s.Selection.Ports[port.Name] = Subsets{port.Subsets, port.DefaultSubset}
	}

	s.DefaultSubsets = map[string]string{}

	for _, port := range s.Spec.Ports {
		subset := specs.Policy.For(port.Name).DefaultSubset
		if specs.Shift != nil {
			subset = cmp.Or(subset, safeDefault)
		}

		if subset != "" {
			s.DefaultSubsets[port.Name] = subset
		}
	}

	if specs.Shift != nil {
		s.Selection.Shift = new(*specs.Shift)
		s.Selection.Shift.Except = nil
		s.keepSafeSubsets(specs)
	}
}

// keepSafeSubsets moves each port's subsets to RolloutSubsets, and leaves those that are safe without the Shift.
func (s *Service) keepSafeSubsets(specs traffic.Specs) {
	for _, instance := range s.Instances {
		for i, port := range instance.Ports {
			instance.Ports[i].Subsets, instance.Ports[i].RolloutSubsets = nil, port.Subsets
		}
	}

	for port, defaultName := range s.DefaultSubsets {
		usable := func(subset string) bool { return len(s.Serving(port, subset)) > 0 }
		settings := specs.Policy.For(port)

		// The default subset stands for whichever version serves. Any other keeps its meaning, because an upstream may
		// select it.
		required := map[string][]string{}
		for name := range settings.Subsets {
			required[name] = []string{name, specs.SafeSubset(port, name, usable)}
		}

		required[defaultName] = []string{specs.SafeSubset(port, settings.DefaultSubset, usable)}

		for _, instance := range s.Instances {
			if at := slices.IndexFunc(instance.Ports, func(p Port) bool { return p.Name == port }); at >= 0 {
				instance.Ports[at].Subsets = satisfied(required, instance.Ports[at].RolloutSubsets)
			}
		}
	}
}

// satisfied returns the sorted names whose required subsets are all among the given ones.
func satisfied(required map[string][]string, subsets []string) (names []string) {
	missing := func(subset string) bool { return !slices.Contains(subsets, subset) }

	for name, all := range required {
		if !slices.ContainsFunc(all, missing) {
			names = append(names, name)
		}
	}

	slices.Sort(names)

	return names
}

// RoleClaims returns the instances' claims to roles. peer is the importing mesh's name for the exporting one.
func (s Service) RoleClaims(peer string) (all []traffic.PeerClaim) {
	for _, instance := range s.Instances {
		id, role, confirmed := instance.Claim()
		if role == "" {
			continue
		}

		stale := instance.Stale || instance.Tier != catalog.TierServing && instance.Tier != catalog.TierRefused
		holds := slices.ContainsFunc(instance.Ports, func(p Port) bool { return slices.Contains(p.AllSubsets(), role) })

		all = append(all, traffic.PeerClaim{
			Peer: peer, Node: instance.Node, ID: id, Role: role,
			Stale: stale, Disputed: !stale && !holds, Serving: !stale && holds && confirmed && instance.Usable(),
		})
	}

	return all
}

// Claim returns the instance's ID without a role, and the declared role that it claims, if any. confirmed reports whether
// calls use the role's server name, which the instance's proxy accepts only while it has the role.
func (i Instance) Claim() (id, role string, confirmed bool) {
	if id, role, ok := strings.CutLast(i.ID, ":role:"); ok && catalog.RoleID(id, role) == i.ID {
		return id, role, true
	}

	return i.ID, i.Role, false
}

func (s *Selection) validate(p *catalog.Problems) {
	if s == nil {
		return
	}

	if len(s.Ports) > maxNames || len(s.Roles) > maxNames {
		p.Add("selection", "has too many ports or roles")
		return
	}

	s.Subsets.validate(p)
	p.Under("selection", s.Roles.Validate())

	for port, subsets := range s.Ports {
		p.Under("selection.ports", catalog.CheckLabel(port))
		subsets.validate(p)
	}

	if s.Shift != nil {
		p.Under("selection.shift", s.Shift.Validate())
	}
}

func (s Subsets) validate(p *catalog.Problems) {
	for _, name := range atMost(p, "selection.subsets", slices.Collect(maps.Keys(s.Selectors)), maxNames) {
		p.Under("selection.subsets", catalog.CheckLabel(name))
	}

	if s.Default != "" {
		p.Under("selection.default_subset", catalog.CheckLabel(s.Default))
	}
}

// checkRolloutSubset accepts a subset's name, with or without the suffix that a rollout adds.
func checkRolloutSubset(subset string) error {
	for _, suffix := range []string{traffic.SuffixOld, traffic.SuffixNew, traffic.SuffixAny} {
		if name, ok := strings.CutSuffix(subset, suffix); ok {
			if name == "" {
				return nil
			}

			return catalog.CheckLabel(name)
		}
	}

	return catalog.CheckLabel(subset)
}

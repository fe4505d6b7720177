package rollout

import (
	"maps"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
)

const (
	// maxVersions bounds the old and the past versions of a shift.
	maxVersions = 16
	// recentVersions is how many past versions are kept even if no subset names them.
	recentVersions = 4
)

// successor returns the shift for the rollout to Spec.To that follows the current one. If that version already has all the traffic, it is
// its own old version.
func (m *Machine) successor(specs traffic.Specs, s Observation) traffic.Shift {
	next := traffic.Shift{To: m.Spec.To, Retired: m.Retired}
	var earlier []traffic.Version
	if specs.Overlay = (traffic.Overlay{}); m.State != "" {
		settled := m.Shift
		if m.State != traffic.Done {
			settled.Percent = 0 // a version that hasn't passed is not a rollback target
		}
		specs.Shift, earlier = &settled, slices.Concat([]traffic.Version{m.To}, m.From, m.Past)
	}
	r := reach{specs: specs, service: m.Spec.Ref(), to: next.To, instances: s.Instances}
	if next.From = r.versions(); len(next.From) > maxVersions {
		next.From = nil
	}
	for _, v := range earlier {
		alike := versionOf(v, next.To).Equal(v) // a version with other keys would match every subset
		if !slices.ContainsFunc(next.Past, v.Equal) && (alike && len(next.Past) < recentVersions || len(next.Past) < maxVersions && r.named(v)) {
			next.Past = append(next.Past, v)
		}
	}
	return next
}

// reach finds the versions that receive a service's traffic, using the same router as the proxies.
type reach struct {
	specs     traffic.Specs
	service   catalog.Name
	to        traffic.Version
	instances []Instance
}

func (r reach) ports() []string {
	ports := []string{r.specs.PortName("")}
	for _, p := range r.specs.Service.WithDefaults().Ports {
		ports = append(ports, p.Name)
	}
	return slices.Compact(ports)
}

// named reports whether a subset names a version.
func (r reach) named(v traffic.Version) bool {
	return slices.ContainsFunc(r.ports(), func(port string) bool {
		subsets := slices.Collect(maps.Values(r.specs.Policy.For(port).Subsets))
		return !v.Has(nil) && slices.ContainsFunc(subsets, v.Has)
	})
}

// versions returns the old versions that receive traffic, or just r.to if that already receives all regular traffic. It omits a version
// that only special requests, such as testers', reach by name.
func (r reach) versions() []traffic.Version {
	var usual, special []traffic.Version
	for _, port := range r.ports() {
		var found []traffic.Version
		for _, rule := range append(slices.Clone(r.specs.Route.Rules), traffic.Rule{}) {
			switch {
			case len(found) > 0, rule.Redirect != nil, len(rule.Ports) > 0 && !slices.Contains(rule.Ports, port):
			case !rule.Conditional():
				found = r.by(port, rule)
			case !slices.ContainsFunc(rule.To, func(d traffic.Destination) bool { return !r.to.Fits(r.specs.Policy.For(port).Subsets[d.Subset]) }):
				special = append(special, r.by(port, rule)...)
			}
		}
		usual = append(usual, found...)
	}
	if len(usual) > 0 && !slices.ContainsFunc(usual, func(v traffic.Version) bool { return !v.Equal(r.to) }) {
		return usual[:1]
	}
	var all []traffic.Version
	for _, v := range slices.Concat(usual, special) {
		if !v.Equal(r.to) && !slices.ContainsFunc(all, v.Equal) {
			all = append(all, v)
		}
	}
	return all
}

// members holds the versions of each target's healthy instances.
type members [][]traffic.Version

// Usable implements traffic.Health.
func (m members) Usable(target int) bool { return len(m[target]) > 0 }

// by returns the versions to which a rule sends matching requests.
func (r reach) by(port string, rule traffic.Rule) (found []traffic.Version) {
	specs := r.specs
	specs.Route = traffic.Route{Name: r.service.Name, Rules: []traffic.Rule{{Name: rule.Name, To: rule.To}}}
	router, err := traffic.Compile(r.service, port, traffic.NewPlan(r.service, r.service, port, func(catalog.Name) traffic.Specs { return specs }))
	if err != nil {
		return nil // no proxy uses it either
	}
	in := make(members, len(router.Targets))
	for n, t := range router.Targets {
		membership := specs.Membership(t.Port)
		for _, i := range r.instances {
			if i.Healthy && t.Peer == "" && t.Service == r.service && membership.Has(catalog.Instance{Meta: i.Meta, Tags: i.Tags}, t.Subset) {
				in[n] = append(in[n], versionOf(i.Meta, r.to))
			}
		}
	}
	outcomes, _ := router.Outcomes(&traffic.Request{}, in)
	for _, share := range router.Shares(outcomes, &traffic.Request{}, in) {
		found = append(found, in[share.Target]...)
	}
	return found
}

// versionOf returns the values that an instance has for the keys of a version.
func versionOf(meta map[string]string, like traffic.Version) traffic.Version {
	v := traffic.Version{}
	for key := range like {
		v[key] = meta[key]
	}
	return v
}

package traffic

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
)

// An Overlay is the rollout and drill state that the servers apply on top of a service's route and policy.
// Users do not write it.
type Overlay struct {
	Shift *Shift     `json:"shift,omitempty"`
	Drill *Injection `json:"drill,omitempty"`
}

// of returns the part of the overlay that applies to one caller.
func (o Overlay) of(source catalog.Name) Overlay {
	if o.Drill != nil && !o.Drill.Covers(source) {
		o.Drill = nil
	}
	return o
}

// A Shift is the current traffic split of a Rollout. It selects the version after the route has selected a
// destination.
type Shift struct {
	To Version `json:"to"`
	// From are the old versions; empty means all except To. Other versions, unless Retired, receive traffic only as a last resort.
	// If To replaced nothing, it is its own old version.
	From []Version `json:"from,omitempty"`
	// Past are versions from earlier rollouts. Traffic that a route still sends to them follows the rollout instead.
	Past []Version `json:"past,omitempty"`
	// Retired are the versions that lost a finished rollout. They receive no traffic through the Shift, even as a last resort.
	Retired []Version `json:"retired,omitempty"`
	// Percent is the share of To.
	Percent float64  `json:"percent"`
	Sticky  Key      `json:"sticky,omitzero"`
	Except  []string `json:"except,omitempty"`
}

// Suffixes of the three subsets that a Shift derives from each subset. They can't collide, because no label contains "@".
const (
	SuffixOld = "@old"
	SuffixNew = "@new"
	SuffixAny = "@any"
)

// IsOld reports whether an instance with this metadata belongs to an old version.
func (s *Shift) IsOld(meta map[string]string) bool {
	return !s.To.Has(meta) && (len(s.From) == 0 || slices.ContainsFunc(s.From, func(v Version) bool { return v.Has(meta) }))
}

// IsRetired reports whether an instance with this metadata belongs to a retired version. An instance that matches To
// belongs to no other version.
func (s *Shift) IsRetired(meta map[string]string) bool {
	if s.To.Has(meta) {
		return slices.ContainsFunc(s.Retired, s.To.Equal)
	}

	return slices.ContainsFunc(s.Retired, func(v Version) bool { return v.Has(meta) })
}

// Old describes the old versions for display.
func (s *Shift) Old() string {
	if slices.ContainsFunc(s.From, s.To.Equal) {
		return "none"
	}
	var texts []string
	for _, v := range s.From {
		texts = append(texts, v.String())
	}
	return cmp.Or(strings.Join(texts, " and "), "the other versions")
}

func (s *Shift) versions() []Version { return slices.Concat([]Version{s.To}, s.From, s.Past) }

// fitsOld reports whether a subset can have instances of an old version.
func (s *Shift) fitsOld(subset map[string]string) bool {
	return !s.To.Has(subset) && (len(s.From) == 0 || slices.ContainsFunc(s.From, func(v Version) bool { return v.Fits(subset) }))
}

// concerns reports whether a subset is affected, which is false if its version was never part of a rollout.
func (s *Shift) concerns(subset map[string]string) bool {
	return len(s.From) == 0 || slices.ContainsFunc(s.versions(), func(v Version) bool { return v.Fits(subset) })
}

// rest returns a subset's selectors other than the version keys.
func (s *Shift) rest(subset map[string]string) Version {
	rest := maps.Clone(subset)
	for _, v := range s.versions() {
		for key := range v {
			delete(rest, key)
		}
	}
	return rest
}

// Subsets returns a function that maps an instance's metadata to its sorted subsets on a port: the policy's subsets, and the
// subsets that a Shift derives from them. A retired instance is in no derived subset. The function omits the subsets that
// subset rules define: use Membership.
func (s Specs) Subsets(port string) func(meta map[string]string) []string {
	settings, shift := s.Policy.For(port), s.Shift
	if shift == nil {
		return settings.SubsetsOf
	}
	rests := map[string]Version{"": nil}
	for name, subset := range settings.Subsets {
		rests[name] = shift.rest(subset)
	}
	return func(meta map[string]string) []string {
		names := settings.SubsetsOf(meta)
		if shift.IsRetired(meta) {
			return names
		}
		for name, rest := range rests {
			if !rest.Has(meta) {
				continue
			}
			names = append(names, name+SuffixAny)
			if subset := Version(settings.Subsets[name]); shift.To.Has(meta) {
				names = append(names, name+SuffixNew)
			} else if shift.IsOld(meta) && (subset.Has(meta) || !shift.fitsOld(subset)) {
				names = append(names, name+SuffixOld)
			}
		}
		slices.Sort(names)
		return names
	}
}

// Unpinned returns the indexes of the rules that pin some requests to a named version, but that the Shift reroutes anyway.
func (s Specs) Unpinned() (rules []int) {
	for i := range s.Route.Rules {
		r := &s.Route.Rules[i]
		if len(r.To) != 1 || !r.Conditional() || !r.To[0].isOwn(s.Route.Ref()) || slices.Contains(s.Shift.Except, r.Name) {
			continue
		}
		if subset := s.Policy.base().Subsets[r.To[0].Subset]; s.Shift.concerns(subset) && !s.Shift.To.Has(subset) && len(s.Shift.rest(subset)) < len(subset) {
			rules = append(rules, i)
		}
	}
	return rules
}

// Conditional reports whether the rule matches only some of the requests to its ports.
func (r *Rule) Conditional() bool { return r.Match.needsHTTP() || len(r.Match.Sources) > 0 }

// A fork divides the requests of one Choice between versions.
type fork struct {
	old, new, any *Choice
	percent       float64
	sticky        Key
	seed          uint64
}

// fork returns the version split for a rule's destination or, if standby is set, a failover. It returns nil if no Shift applies.
func (c *compiler) fork(a *Action, b Backend, standby bool) *fork {
	target, settings, _ := c.plan.find(c.router.service, c.port, b)
	s, subset := c.plan.overlay(c.router.service, target.Ref()).Shift, settings.Subsets[target.Subset]
	switch {
	case s == nil || !s.concerns(subset), b.isOwn(c.router.service) && slices.Contains(s.Except, a.Name):
		return nil
	case standby && b.Subset != "" && len(s.rest(subset)) < len(subset):
		return nil // the failover names a specific version
	case !standby && s.To.Has(subset):
		if other, ok := c.oldCounterpart(a, target, s); ok {
			target = other // a manual canary split, which the rollout replaces
		} else if a.Conditional() && b.Subset != "" && !slices.ContainsFunc(s.Past, s.To.Equal) {
			return nil // such as for testers, or for paths that only the new version has
		}
	}
	side := func(suffix string) *Choice {
		return c.choice(a, Backend{Service: b.Service, Port: b.Port, Subset: target.Subset + suffix})
	}
	f := &fork{old: side(SuffixOld), new: side(SuffixNew), any: side(SuffixAny), percent: s.Percent, seed: hash(target.Service.String() + "@" + s.To.String())}
	f.sticky = cmp.Or(a.Sticky.folded(), s.Sticky.folded(), f.old.hashOn).orAffinity(f.old.hashOn)
	return f
}

// oldCounterpart returns the rule's first destination that is the same as target, except for having an old version.
func (c *compiler) oldCounterpart(a *Action, target Target, s *Shift) (Target, bool) {
	for _, d := range a.To {
		t, settings, _ := c.plan.find(c.router.service, c.port, d.Backend)
		subset := settings.Subsets[t.Subset]
		if d.weight() > 0 && t.Ref() == target.Ref() && t.Port == target.Port &&
			s.concerns(subset) && !s.To.Has(subset) && s.rest(subset).Equal(s.rest(settings.Subsets[target.Subset])) {
			return t, true
		}
	}
	return Target{}, false
}

// overlay returns the Overlay of service within the plan for own.
func (p *Plan) overlay(own catalog.Name, service Ref) Overlay {
	if i := slices.IndexFunc(p.Others, func(o Other) bool { return o.Ref() == service }); i >= 0 && service != (Ref{Service: own}) {
		return p.Others[i].Overlay
	}
	return p.Overlay
}

// Usable reports whether the choice has an instance. A version without a share doesn't count.
func (c *Choice) Usable(health Health) bool {
	if f := c.fork; f != nil {
		return health.Usable(f.old.Target) || f.percent > 0 && health.Usable(f.new.Target)
	}
	return health.Usable(c.Target)
}

// draw reports whether a request goes to the new version. Each key hashes to a fixed point, so a growing share never moves a
// user back to the old version.
func (f *fork) draw(req *Request, source uint64) (isNew, sticky bool) {
	point, sticky := f.sticky.hash(req, source)
	if !sticky {
		point = req.Random
	}
	return hits(&f.percent, mix(point^f.seed)), sticky
}

// side returns the choice for a version, or a fallback if it is unusable. None of them contains a retired version; see Subsets.
func (f *fork) side(isNew bool, health Health) (c *Choice, spilled bool) {
	first, second := f.old, f.new
	if isNew {
		first, second = second, first
	}
	switch {
	case health.Usable(first.Target):
		return first, false
	case f.percent > 0 && health.Usable(second.Target):
		return second, true
	case health.Usable(f.any.Target):
		return f.any, true
	default:
		return first, false
	}
}

// A Share is a routing outcome with the percentage of requests that it receives.
type Share struct {
	*Choice
	Percent float64
}

// Shares splits the result of Outcomes between the versions.
func (r *Router) Shares(outcomes []*Choice, req *Request, health Health) (shares []Share) {
	total := 0.0
	for _, c := range outcomes {
		total += float64(max(c.Weight, 1))
	}
	for _, c := range outcomes {
		f, whole := c.fork, 100*float64(max(c.Weight, 1))/total
		if f == nil {
			shares = append(shares, Share{c, whole})
			continue
		}
		parts := map[bool]float64{false: 1 - f.percent/100, true: f.percent / 100}
		if isNew, sticky := f.draw(req, 0); sticky && !f.sticky.Source {
			parts = map[bool]float64{isNew: 1}
		}
		for _, isNew := range []bool{false, true} {
			side, _ := f.side(isNew, health)
			if i := slices.IndexFunc(shares, func(s Share) bool { return s.Target == side.Target }); i >= 0 {
				shares[i].Percent += whole * parts[isNew]
			} else if parts[isNew] > 0 {
				shares = append(shares, Share{side, whole * parts[isNew]})
			}
		}
	}
	return shares
}

// Draws reports whether routing needs Request.Random or may inject a fault.
func (r *Router) Draws() bool {
	return len(r.Actions) > 1 || slices.ContainsFunc(r.Choices, func(c *Choice) bool { return c.fork != nil || c.Drill != nil })
}

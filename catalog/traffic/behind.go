package traffic

import (
	"cmp"
	"reflect"
	"slices"

	"github.com/meshd/meshd/catalog"
)

// Behind returns a service's plan for the requests that the gateway rule front sends to it. The service's own rules still
// apply, but front's settings and mirror override theirs, and a nonempty subset overrides their choice among the service's
// instances. p.Others must include the mirror's backend.
func (p Plan) Behind(front *Rule, service catalog.Name, subset string) Plan {
	p.Rules = append(slices.Clone(p.Rules), Rule{})
	for i := range p.Rules {
		r := &p.Rules[i]
		if r.Redirect != nil {
			continue
		}
		s := front.settings().over(r.settings())
		r.Timeouts, r.Retry, r.Balance, r.HashOn = s.Timeouts, s.Retry, s.Balance, s.HashOn
		r.Mirror, r.Strict = cmp.Or(front.Mirror, r.Mirror), front.Strict || r.Strict
		if subset != "" && !slices.ContainsFunc(r.To, func(d Destination) bool { return !d.isOwn(service) || d.Port != "" }) {
			r.To = []Destination{{Backend: Backend{Subset: subset}}}
		}
	}
	return p
}

// OnlyPicks reports whether the rule only selects a destination, and so has nothing for Behind to apply.
func (r *Rule) OnlyPicks() bool {
	return r.Mirror == nil && !r.Strict && reflect.ValueOf(r.settings()).IsZero()
}

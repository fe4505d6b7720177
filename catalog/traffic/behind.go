package traffic

import (
	"cmp"
	"reflect"
	"slices"

	"github.com/meshd/meshd/catalog"
)

// Behind returns the plan of a service for the requests that a rule of a gateway sends there.
// The service's own rules still decide. The settings and the mirror of front stand over theirs,
// and a subset that is not empty over their choice among the service's instances. Others must
// have the mirror.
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
		if subset != "" && !slices.ContainsFunc(r.To, func(d Destination) bool { return d.service(service) != service || d.Port != "" }) {
			r.To = []Destination{{Backend: Backend{Subset: subset}}}
		}
	}
	return p
}

// OnlyPicks reports whether Behind takes nothing from the rule.
func (r *Rule) OnlyPicks() bool {
	return r.Mirror == nil && !r.Strict && reflect.ValueOf(r.settings()).IsZero()
}

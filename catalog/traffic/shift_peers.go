package traffic

import (
	"slices"
	"strings"
)

// AtPeer returns the Router for the calls of c that fail over to a peer mesh. peer is the plan of the same port there.
//
// A subset that the caller's route or failover names keeps its name. The peer mesh's default subset and rollout replace
// the local ones. Only the result's targets are meaningful: the calls keep the timeouts and retries of c.
func (r *Router) AtPeer(c *Choice, peer Plan) *Router {
	target := r.Targets[c.Target]
	rule := c.Action.Rule

	var backend Backend
	if name, _, _ := strings.Cut(target.Subset, "@"); r.namesSubset(c.Action, name) {
		backend.Subset = name
	}

	remote := compiler{plan: peer, port: target.Port, router: &Router{service: r.service, source: r.source}}
	action := &Action{Rule: rule, Index: c.Action.Index}

	choice := remote.choice(action, backend)
	choice.fork = remote.fork(action, backend, false)
	action.Split = []*Choice{choice}
	remote.router.Actions = []*Action{action}

	return remote.router
}

// namesSubset reports whether an action's calls get to a subset by its name, rather than because it is the default.
func (r *Router) namesSubset(a *Action, subset string) bool {
	return subset != r.defaultSubset || slices.ContainsFunc(a.To, func(d Destination) bool {
		return d.Subset == subset && d.weight() > 0 && d.isOwn(r.service)
	})
}

// SafeSubset returns where the calls to a subset go if their caller can't split them between versions: to the old version
// until the rollout reaches 100%, and then to the new one. usable reports whether a subset has an instance.
func (s Specs) SafeSubset(port, subset string, usable func(subset string) bool) string {
	settings := s.Policy.For(port)
	settings.DefaultSubset = subset

	c := compiler{plan: Plan{Settings: settings, Overlay: Overlay{Shift: s.Shift}}, port: port, router: &Router{}}

	f := c.fork(&Action{Rule: &Rule{}}, Backend{}, false)
	if f == nil {
		return subset
	}

	health := healthFunc(func(target int) bool { return usable(c.router.Targets[target].Subset) })
	choice, _ := f.side(f.percent >= 100, health)

	return c.router.Targets[choice.Target].Subset
}

type healthFunc func(target int) bool

func (f healthFunc) Usable(target int) bool { return f(target) }

// Validate reports the problems with a Shift that comes from a peer mesh; see catalog.FieldErrors.
func (s *Shift) Validate() error {
	var c checker
	if !(s.Percent >= 0 && s.Percent <= 100) {
		c.Add("percent", "%v is out of range: must be between 0 and 100", s.Percent)
	}

	c.version("to", s.To)
	c.stickyKey("sticky", s.Sticky)

	return c.Err()
}

package traffic

import (
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
)

// limitRules returns the value of Callee.Rules.
func (s Specs) limitRules() (rules []Rule) {
	mirrors := slices.ContainsFunc(s.Route.Rules, func(r Rule) bool { return r.Mirror != nil })
	if len(s.Route.RateLimits()) == 0 && (s.Policy.RateLimitService == nil || !mirrors) {
		return nil
	}

	for _, r := range s.Route.Rules {
		rules = append(rules, Rule{
			Name: r.Name, Ports: r.Ports, Match: r.Match, To: r.To, Redirect: r.Redirect,
			Rewrite: r.Rewrite, RequestHeaders: r.RequestHeaders, Mirror: r.Mirror, RateLimit: r.RateLimit,
		})
	}

	return rules
}

// A LimitMatcher finds the route rules whose rate limits apply to a request at its destination. It is immutable.
type LimitMatcher struct {
	rules      []*Action // the port's rules, followed by a catch-all
	lenient    []lenientRule
	transforms []transform
	mirrors    []*Rule // the rules that send copies to the service itself
}

// An InboundRequest is a request as the destination's proxy received it.
type InboundRequest struct {
	Request
	// Readings may be nil.
	Readings *intentions.Readings
	// Source is the authenticated caller. It is zero for a caller in another mesh.
	Source catalog.Name
	// Unrouted is set if the caller says that it bypassed the route.
	Unrouted bool
	// Rule is the rate-limited rule that the caller says it applied, if any.
	Rule string
}

// CompileLimits builds the LimitMatcher for a service port from Callee.Rules, which must not be modified afterward.
func CompileLimits(service catalog.Name, port string, rules []Rule) (*LimitMatcher, error) {
	actions := make([]*Action, len(rules))
	for i := range rules {
		match, err := compileMatch(&rules[i])
		if err != nil {
			return nil, err
		}

		actions[i] = &Action{Rule: &rules[i], ID: i, match: match}
	}

	m := &LimitMatcher{}
	for i, a := range actions {
		// A rule that sends its requests elsewhere can't exempt a request that arrived here.
		arrives := a.sendsTo(service, port)
		if a.isFor(port) && (arrives || a.RateLimit != nil) {
			m.rules = append(m.rules, a)
		}

		if arrives && (!a.isFor(port) || slices.ContainsFunc(actions, a.changesInputOf)) {
			m.transforms = append(m.transforms, newTransform(a, actions[:i]))
		}

		if a.Mirror != nil && a.Mirror.isOwn(service) {
			m.mirrors = append(m.mirrors, a.Rule)
		}
	}

	m.lenient = compileLenient(m.rules)
	m.rules = append(m.rules, &Action{Rule: &Rule{}, ID: len(rules)})

	return m, nil
}

// sendsTo reports whether the rule can send a request to a port of its own service.
func (r *Rule) sendsTo(service catalog.Name, port string) bool {
	return r.Redirect == nil && slices.ContainsFunc(r.destinations(), func(d Destination) bool {
		return d.weight() > 0 && d.isOwn(service) && (d.Port == port || d.Port == "" && r.isFor(port))
	})
}

// isFrom reports whether the rule applies to a caller. Sources never match a caller in another mesh, whose name is zero.
func (r *Rule) isFrom(source catalog.Name) bool {
	return len(r.Match.Sources) == 0 || source != catalog.Name{} && r.Match.Sources.Has(source)
}

// AppendRules appends the names of the rules whose limits the request counts against, in addition to any that the caller named.
// It appends nothing if the request may be the output of a rule that has no limit, or of req.Rule: the route then allows this
// caller to send the request on those terms.
func (m *LimitMatcher) AppendRules(names []string, req *InboundRequest) []string {
	if m.mayBeTransformed(req) {
		return names
	}

	applies := func(r *Rule) bool { return r.isFrom(req.Source) }
	if req.Path == intentions.OpaquePath && m.lenient != nil { // it could resolve to any path
		for i := range m.lenient {
			rule := &m.lenient[i]
			if rule.RateLimit != nil && applies(rule.Rule) && rule.anyPath.mismatch(&req.Request) == "" {
				names = append(names, rule.Name)
			}
		}

		return names
	}

	matched := m.rules[slices.IndexFunc(m.rules, func(a *Action) bool {
		return applies(a.Rule) && a.match.mismatch(&req.Request) == ""
	})]
	if matched.RateLimit != nil {
		names = append(names, matched.Name)
	}

	if m.lenient != nil {
		for _, other := range otherLimits(m.lenient, &req.Request, req.Readings, matched, applies) {
			names = append(names, other.Name)
		}
	}

	return names
}

func (m *LimitMatcher) mayBeTransformed(req *InboundRequest) bool {
	if req.Unrouted || req.Source == (catalog.Name{}) { // other meshes never apply the route
		return false
	}

	for i := range m.transforms {
		t := &m.transforms[i]
		if (t.RateLimit == nil || t.Name == req.Rule) && t.couldProduce(req) {
			return true
		}
	}

	return false
}

// Mirrors reports whether the route sends the service copies of a caller's requests with this method.
func (m *LimitMatcher) Mirrors(source catalog.Name, method string) bool {
	return source != catalog.Name{} && slices.ContainsFunc(m.mirrors, func(r *Rule) bool {
		return r.isFrom(source) && r.Mirror.Takes(method, 0)
	})
}

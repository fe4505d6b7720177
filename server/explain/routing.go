package explain

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/abbrev"
	"github.com/meshd/meshd/internal/availability"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/peering"
	"github.com/meshd/meshd/server/state"
)

// maxNamed is the maximum number of names that a fact lists.
const maxNamed = 5

// A routing is the router of the caller's proxy, together with the request being explained.
type routing struct {
	*traffic.Router
	question *Question
	plan     traffic.Plan
	request  traffic.Request
	// protocol is the called port's protocol.
	protocol catalog.Protocol
	// instances lists the usable instances of each target.
	instances [][]string
}

// Usable implements traffic.Health.
func (r *routing) Usable(target int) bool { return len(r.instances[target]) > 0 }

// routing returns nil for a call within this mesh if the destination has neither a route nor a policy. It also returns nil if the
// caller's proxy doesn't receive them.
func (q *Question) routing() *routing {
	if q.Peer != "" {
		return q.sharedRouting(imported(q.State, traffic.Ref{Peer: q.Peer, Service: q.Destination}))
	}
	if peer := q.sourcePeer(); peer != "" {
		shared, _ := peering.SharedWith(q.State, peer, q.Destination)
		if _, hasPort := shared.Spec.Port(q.Port); !hasPort || !q.mayCall(q.Destination) {
			return nil
		}
		return q.sharedRouting(shared)
	}

	source, ours := q.caller()
	lookup := func(service catalog.Name) traffic.Specs {
		specs := calledSpecs(q.State, service)
		if !q.mayCall(service) {
			return traffic.Specs{Service: specs.Service, Denied: true} // all that the caller's agent receives
		}
		return specs
	}
	port, exists := q.calledPort()
	plan := traffic.NewPlan(source, q.Destination, port.Name, lookup)
	if !ours || !exists || plan.Source.IsZero() {
		return nil
	}
	router, err := traffic.Compile(q.Destination, port.Name, plan)
	if err != nil {
		return nil // agents don't use it either, and report that
	}
	for i, t := range router.Targets {
		if q.mayCall(t.Service) {
			router.Targets[i] = locateRole(q.State, t)
		}
	}
	return q.newRouting(router, plan, port.Protocol)
}

// newRouting returns the routing of the Question's request by a router. protocol is the called port's.
func (q *Question) newRouting(router *traffic.Router, plan traffic.Plan, protocol catalog.Protocol) *routing {
	r := &routing{Router: router, question: q, plan: plan, protocol: protocol}
	if h := q.HTTP; h != nil && carriesRequests(protocol) {
		host, _ := h.Headers.HeaderValue("host", 0)
		override, _ := h.Headers.HeaderValue(traffic.OverrideHeader, 0)
		r.request = traffic.Request{Method: h.Method, Path: h.Readings.Primary(h.Path), Query: q.Query, Headers: h.Headers, Override: string(override)}
		r.request.Host, _ = intentions.NormalizeHost(string(host)) // an invalid host matches no rule
	}
	for _, t := range router.Targets {
		r.instances = append(r.instances, q.instancesOf(t))
	}
	return r
}

// CheckOpaque rejects a Question about intentions.OpaquePath unless the proxies would forward it.
func (q *Question) CheckOpaque() error {
	if q.HTTP == nil || q.HTTP.Path != intentions.OpaquePath {
		return nil
	}
	var p catalog.Problems
	if r := q.routing(); r != nil && !r.RoutesOpaque(q.HTTP.Readings) || !q.allowedByTargets(r) {
		_, _, err := intentions.ReadPath(q.Path)
		p.Add("path", "%v: this path requires an intention that allows all paths, and is rejected with status 400 if an intention or route has path rules", err)
	}
	return p.Err()
}

// allowedByTargets reports whether every service that can receive the request allows it. r may be nil.
func (q *Question) allowedByTargets(r *routing) bool {
	if r == nil {
		return q.Decide().Allowed
	}
	choices, why := r.Outcomes(&r.request, r)
	return why == traffic.ByRedirect || !slices.ContainsFunc(r.ways(choices, why), func(w way) bool {
		return !q.forwarded(w.Action, w.target).Decide().Allowed
	})
}

// CheckRewrite rejects a Question about a path that the caller's proxy would refuse to rewrite or redirect.
func (q *Question) CheckRewrite() error {
	r := q.routing()
	if r == nil || q.HTTP == nil {
		return nil
	}
	var p catalog.Problems
	choice, _ := r.Decide(&r.request, r)
	if a := choice.Action; a.UsesGroups() && len(a.AppendPath(nil, a.Rewrite, q.Path, r.request.Path)) == 0 {
		p.Add("path", "a proxy would reject this path with status 400: the capture groups of the route's rules[%d] would produce an ambiguous path", a.Index)
	}
	return p.Err()
}

func (q *Question) mayCall(service catalog.Name) bool {
	if q.Policy != nil {
		return q.Policy(service).MayAllow(q.Source)
	}
	policy, err := q.State.Policy(q.TrustDomain, service)
	return err == nil && policy.MayAllow(q.Source)
}

// whyDenied explains why mayCall is false.
func (q *Question) whyDenied(service catalog.Name) string {
	policy, _ := q.State.Policy(q.TrustDomain, service) // a nil policy says that it is unreadable
	return policy.WhyDenied(q.Source)
}

// instancesOf returns the instances of a target that the caller's proxy uses.
func (q *Question) instancesOf(t traffic.Target) []string {
	switch peer := q.sourcePeer(); {
	case t.Peer != "" && q.peerObstacle(t) != "", t.Peer == "" && !q.mayCall(t.Service):
		return nil
	case t.Peer != "":
		return sharedInstances(imported(q.State, t.Ref()), t)
	case peer != "":
		shared, _ := peering.SharedWith(q.State, peer, t.Service)
		return sharedInstances(shared, t)
	}

	var names []string
	for _, e := range usableEndpoints(q.State, t) {
		names = append(names, e.Instance.Node+"/"+e.Instance.ID)
	}
	return names
}

// servingInstances counts the usable instances of a local target whose nodes are reachable.
func servingInstances(s *state.Snapshot, t traffic.Target) int {
	return len(slices.DeleteFunc(usableEndpoints(s, t), func(e catalog.Endpoint) bool { return e.Tier() != catalog.TierServing }))
}

// usableEndpoints returns the instances of a local target that an allowed caller uses.
func usableEndpoints(s *state.Snapshot, t traffic.Target) []catalog.Endpoint {
	specs := state.Specs(s)(t.Service)
	membership := specs.Membership(t.Port)
	var members []catalog.Endpoint
	for _, e := range specs.ResolveRoles(endpointsOf(s, t.Service)) {
		routable := availability.StateOf(InstanceStatus(s, e.Instance.Key())).Routable()
		serves := routable && slices.ContainsFunc(e.Instance.Ports, func(p catalog.InstancePort) bool { return p.Name == t.Port })
		if serves && membership.Serves(e, t.Subset) {
			members = append(members, e)
		}
	}
	use, _ := catalog.SelectEndpoints(members)
	return use
}

// addRouting explains which rule matches the request and where the request goes. It returns the Question as the destination's proxy sees
// it, or nil for a redirect. If there are several targets, it prefers one that is denied, and then one whose intentions are known.
func (e *explanation) addRouting(r *routing) *Question {
	choices, why := e.outcomes(r)
	a := choices[0].Action
	e.Routing = &client.Routing{Rule: a.Index}
	e.addRule(r, a)
	if a.Redirect != nil {
		e.Routing.Redirect = e.location(a, r)
		e.fact(client.FactOK, "the caller's proxy responds with %d, location %s", a.Redirect.Code(), e.Routing.Redirect)
		return nil
	}
	shares, ways := r.Shares(choices, &r.request, r), r.ways(choices, why)
	e.addOverlays(r, shares)
	var decisive *Question
	for _, c := range ways {
		w := client.Way{
			Target: c.target, Percent: c.Percent, Why: c.why,
			Instances: c.instances, Timeouts: c.Timeouts, Retry: c.Retries.Retry, Balance: c.Balance,
		}
		if r.request.Method == "" || !c.Retries.Covers(&r.request) {
			w.Retry.Attempts = 1
		}
		e.Routing.Ways = append(e.Routing.Ways, w)
		there := e.forwarded(a, w.Target)
		if decisive == nil || !there.Decide().Allowed || decisive.Decide().Peer != "" {
			decisive = there
		}
	}
	e.addWays(r)
	e.addStandbyPeers(r, shares, why)
	e.addHashKeys(r, shares)
	for _, c := range a.Split {
		if !c.Usable(r) && (!a.Strict || c.OrStandby(r) != c) && why != traffic.ByOverride && !slices.Contains(choices, c) {
			e.addUnusable("%s is skipped", r.Targets[c.Target])
		}
	}
	if !a.Strict && why != traffic.ByOverride && !choices[0].Usable(r) {
		for _, c := range a.Failover() {
			e.addUnusable("no failover to %s", r.Targets[c.Target])
		}
	}
	if r.request.Method != "" {
		e.addFilters(r, a, decisive.Path)
	}
	return decisive
}

// addUnusable warns about a target that gets no calls. format has one verb, for the target.
func (e *explanation) addUnusable(format string, t traffic.Target) {
	if e.mayRead(t.Service) {
		e.fact(client.FactWarn, format+": %s", targetText(t), e.whyEmpty(t))
	} else {
		e.fact(client.FactWarn, format, HiddenService)
	}
}

// ruleText returns a rule's summary, unless that would name a service that the reader may not read.
func (e *explanation) ruleText(rule *traffic.Rule) string {
	route := traffic.Route{Namespace: e.Destination.Namespace, Name: e.Destination.Name, Rules: []traffic.Rule{*rule}}
	named := route.Others()
	for _, ref := range route.Imports() {
		named = append(named, ref.Service)
	}
	if slices.ContainsFunc(named, func(name catalog.Name) bool { return !e.mayRead(name) }) {
		return "it refers to " + HiddenService
	}
	return rule.String()
}

func (e *explanation) addRule(r *routing, a *traffic.Action) {
	name, skipped := e.Destination.Short(), ""
	if reasons := r.Skipped(&r.request); len(reasons) > 0 && (e.HTTP != nil || !e.servesHTTP()) {
		skipped = "; skipped " + strings.Join(reasons, ", ")
	}
	if a.Index >= 0 {
		e.fact(client.FactOK, "route %s, rule %d of %d: %s%s", name, a.Index+1, len(r.plan.Rules), e.ruleText(a.Rule), skipped)
	} else if len(r.plan.Rules) > 0 {
		e.fact(client.FactOK, "route %s: no rule matches%s", name, skipped)
	}
	if _, hasRoute := state.Routes.Get(e.State, e.Destination); hasRoute && e.sourcePeer() != "" {
		e.fact(client.FactOK, "route %s applies only to callers in this mesh", name)
	}
	if r.request.Override != "" && !r.plan.Override {
		e.fact(client.FactWarn, "%s is ignored: override_from in route %s does not include %s", traffic.OverrideHeader, name, e.source())
	}
}

func (e *explanation) addWays(r *routing) {
	ways := e.Routing.Ways
	for i, w := range ways {
		head := fmt.Sprintf("%.4g%% to %s", w.Percent, targetText(w.Target))
		if w.Why != traffic.ByWeight {
			head += " (" + string(w.Why) + ")"
		}
		if len(w.Instances) == 0 {
			e.fact(client.FactFail, "%s: %s", head, e.whyEmpty(w.Target))
			if w.Peer == "" {
				e.addExclusion(client.FactWarn, w.Service)
			}
		} else {
			e.fact(client.FactOK, "%s: %s", head, abbrev.List(w.Instances, maxNamed))
		}
		if e.sourcePeer() != "" {
			continue // the caller's mesh sets the timeouts and retries
		}
		if text := settingsText(w, r.request.Method); i == len(ways)-1 || text != settingsText(ways[i+1], r.request.Method) {
			e.fact(client.FactOK, "%s", text)
		}
	}
}

// addHashKeys explains which key selects the instance, and warns if the call doesn't have it.
func (e *explanation) addHashKeys(r *routing, shares []traffic.Share) {
	var seen []string
	for _, c := range shares {
		_, key := c.Keys()
		text := key.Describe()
		if text == "" || slices.Contains(seen, text) {
			continue
		}
		seen = append(seen, text)
		switch _, has := r.Hash(c.Choice, &r.request); {
		case !has && !e.servesHTTP():
			e.fact(client.FactWarn, "no affinity: the hash key is %s, but the port does not use HTTP", text)
		case !has && key.TTL == nil && e.HTTP != nil:
			e.fact(client.FactWarn, "no affinity: this request lacks %s", text)
		default:
			e.fact(client.FactOK, "the instance is selected by %s", text)
		}
	}
}

func (e *explanation) whyEmpty(t traffic.Target) string {
	if t.Peer != "" {
		return cmp.Or(e.peerObstacle(t), "it has no healthy instance")
	}
	if !e.mayCall(t.Service) {
		return e.whyDenied(t.Service)
	}
	if t.Subset == traffic.UndefinedSubset {
		return traffic.OverrideHeader + " names a subset that the service policy does not define"
	}
	return cmp.Or(e.whyRoleIsEmpty(t), e.whyRuleIsEmpty(t), "it has no healthy instance")
}

func (e *explanation) addFilters(r *routing, a *traffic.Action, path string) {
	if path != e.Path {
		e.fact(client.FactOK, "the path is rewritten to %s", path)
	}
	if a.Mirror != nil && a.Mirror.Takes(r.request.Method, 0) {
		switch t := r.Targets[a.MirrorTo.Target]; {
		case !e.mayRead(t.Service):
			e.fact(client.FactOK, "the rule mirrors requests to %s", HiddenService)
		case r.Usable(a.MirrorTo.Target):
			e.fact(client.FactOK, "%s mirrored to %s", share(a.Mirror.Percent), targetText(t))
		default:
			e.addUnusable("not mirrored to %s", t)
		}
	}
	if a.Injects(e.Now, 0) {
		e.fact(client.FactWarn, "a fault is injected into %s of attempts until %s", share(a.Fault.Percent), a.FaultEnd.Format(time.RFC3339))
	}
}

func share(percent *float64) string { return fmt.Sprintf("%v%%", *cmp.Or(percent, new(100.0))) }

func (e *explanation) location(a *traffic.Action, r *routing) string {
	var host []byte
	if r.request.Headers != nil {
		host, _ = r.request.Headers.HeaderValue("host", 0)
	}
	to := string(a.AppendPath(nil, &a.Redirect.Rewrite, e.Path, r.request.Path))
	if e.Query != "" {
		to += "?" + e.Query
	}
	return cmp.Or(a.Redirect.Scheme, "http") + "://" + cmp.Or(a.Redirect.Authority("http", string(host)), "HOST") + to
}

// forwarded returns the Question for the request as it arrives at a target.
func (q *Question) forwarded(a *traffic.Action, t traffic.Target) *Question {
	there := *q
	there.Peer, there.Destination, there.Port = t.Peer, t.Service, t.Port
	if q.HTTP == nil {
		return &there
	}
	h := *q.HTTP
	there.HTTP = &h
	headers, _ := h.Headers.(Headers)
	if a.Rewrite != nil {
		there.Path = string(a.AppendPath(nil, a.Rewrite, q.Path, h.Readings.Primary(h.Path)))
		h.Path, h.Readings, _ = intentions.ReadAnyPath(there.Path) // an unparsable path is denied
		if a.Rewrite.Host != "" {
			headers = headers.changed(&traffic.HeaderChange{Set: map[string]string{"host": a.Rewrite.Host}})
		}
	}
	h.Headers = headers.changed(a.RequestHeaders)
	return &there
}

func targetText(t traffic.Target) string {
	text := t.Ref().String()
	if t.Port != catalog.DefaultPort {
		text += " port " + t.Port
	}
	return text + subsetText(t.Subset)
}

func settingsText(w client.Way, method string) string {
	limit := func(d catalog.Duration) string {
		if d == 0 {
			return "off"
		}
		return d.String()
	}
	t := w.Timeouts
	text := "timeouts: connect " + limit(t.Connect)
	if method != "" {
		text += fmt.Sprintf(", request %s, per_try %s, idle %s, max_stream %s; ", limit(t.Request), limit(t.PerTry), limit(t.Idle), limit(t.MaxStream))
		if w.Retry.Attempts > 1 {
			text += fmt.Sprintf("%d attempts on %s", w.Retry.Attempts, strings.Join(w.Retry.On, ", "))
		} else {
			text += "this " + method + " is retried only if it was not delivered"
		}
	}
	if w.Balance != "" {
		text += "; load balancing " + string(w.Balance)
	}
	return text
}

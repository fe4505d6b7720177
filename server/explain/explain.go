// Package explain reports the status of nodes, services and instances, and explains whether a request would succeed and why. It
// computes everything from a single snapshot of the state.
package explain

import (
	"encoding/json"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

// A Question describes a request to evaluate against intentions, routes and service health.
type Question struct {
	intentions.Request

	// Path and Query are the HTTP request's path and query, as sent.
	Path, Query string
	// Peer is the peer mesh that the destination is in. Empty means this mesh.
	Peer string
	// State is the state to evaluate against, and TrustDomain is this mesh's trust domain.
	State       *state.Snapshot
	TrustDomain string
	// MayRead reports whether the reader may learn about the source's calls to a route's target. Nil allows all.
	// Explain doesn't apply it to Routing.Ways, which decide the verdict, so the caller must check those.
	MayRead func(catalog.Name) bool
	// MayInspect reports whether the reader may read a service. Nil allows all.
	MayInspect func(catalog.Name) bool
	// Policy, if not nil, returns a service's compiled intentions in State, so that many Questions can share them.
	Policy func(catalog.Name) *intentions.Policy
}

// HiddenService replaces the name of a target that the reader may not read.
const HiddenService = "a service whose intentions you may not read"

const (
	verdictAllowed  = "ALLOWED"
	verdictUnserved = "ALLOWED, but it cannot be served now"
	verdictDepends  = "DEPENDS on the request"
)

func (q *Question) mayRead(service catalog.Name) bool { return q.MayRead == nil || q.MayRead(service) }

// caller returns the calling service. ok is false if the caller isn't a service in this mesh.
func (q *Question) caller() (name catalog.Name, ok bool) {
	if q.Source.Kind != spiffe.KindService || q.Source.TrustDomain != q.TrustDomain {
		return catalog.Name{}, false
	}
	return catalog.Name{Namespace: q.Source.Namespace, Name: q.Source.Name}, true
}

// source returns the caller as users write it: the name of a service in this mesh or a peer mesh, or else a SPIFFE ID.
func (q *Question) source() string {
	if name, ok := q.caller(); ok {
		return name.Short()
	}
	if peer := q.sourcePeer(); peer != "" && q.Source.Kind == spiffe.KindService {
		return catalog.WithPeer(peer, flow.Service(q.Source).Short())
	}
	return q.Source.String()
}

// Services returns the services of this mesh that the question is about.
func (q *Question) Services() []catalog.Name {
	var services []catalog.Name
	if q.Peer == "" {
		services = append(services, q.Destination)
	}
	if name, ok := q.caller(); ok {
		services = append(services, name)
	}
	return services
}

// Decide makes the decision that a proxy would, with the same evaluator and input.
func (q *Question) Decide() client.Access {
	if access, decided := q.decideAcross(); decided {
		return access
	}
	if svc, ok := called(q.State, q.Destination); ok {
		if p, ok := svc.Port(q.Port); ok {
			q.Port = p.Name
			if !carriesRequests(p.Protocol) {
				q.HTTP = nil // proxies only see a connection on this port
			}
		}
	}
	policy, err := q.State.Policy(q.TrustDomain, q.Destination)
	if err != nil {
		return client.Access{Rule: -1, Reason: string(intentions.ReasonNoPolicy), Text: "all calls are denied because an intention cannot be read: " + err.Error()}
	}
	x := policy.Explain(q.Request)
	d := x.Decision
	out := client.Access{Allowed: d.Allowed, Reason: string(d.Reason), Rule: d.Rule, Text: x.String()}
	if o := policy.Observe(q.Request, d); q.servesHTTP() && (o.Reason == intentions.ReasonNotHTTP || d.Reason == intentions.ReasonNotHTTP) {
		out.Text += "; observed, not enforced: intention " + o.Intention + " is evaluated per request"
	} else {
		out.Observed, out.Text = o, out.Text+q.observedText(policy, o)
	}
	if d.Reason == intentions.ReasonNotHTTP && q.servesHTTP() {
		out.Reason = client.ReasonDepends
		out.Text = fmt.Sprintf("intention %s is evaluated per request: specify a method and a path; its rules: %s", d.Key, ruleList(x.Intention))
	}
	key := d.Key.In(q.TrustDomain)
	if local, ok := q.extendedFrom(x); ok {
		key, out.Text = local, fmt.Sprintf("intention %s, which also covers the callers in datacenter %s → deny", local, key.Peer())
	}
	if rec, ok := state.Intentions.Get(q.State, key); ok {
		out.Intention = &client.Item{Kind: client.KindIntention, Name: key.String(), Ref: client.IntentionRef(key), Revision: rec.Revision, Spec: rec.Raw}
		if all := rec.Value.Temporary; len(all) > 0 && key == d.Key.In(q.TrustDomain) && q.Now.Before(all[len(all)-1].Expires) {
			out.Text += " (temporary, until " + rec.Value.At(q.Now).Expires.UTC().Format(time.RFC3339) + ")"
		}
	}
	return out
}

// extendedFrom returns the key of the local deny behind a decision, if the caller is in a datacenter that the deny extends to.
func (q *Question) extendedFrom(x intentions.Explanation) (intentions.Key, bool) {
	key := x.Decision.Key
	if key.Peer() == "" || x.Intention.Action != intentions.Deny {
		return key, false
	}

	var all []intentions.Intention
	for stored, rec := range q.State.IntentionsFor(q.Destination) {
		if stored == key && rec.Value.Mode != intentions.ModeObserve && !rec.Value.Expired(q.Now) && rec.Value.At(q.Now).Action == intentions.Deny {
			return key, false
		}
		all = append(all, rec.Value)
	}

	for _, deny := range q.State.ExtendedDenies(q.TrustDomain, state.FactsOf(q.State, q.Destination, all...), all) {
		if deny.Key == key && !deny.Intention.Expired(q.Now) {
			return deny.From, true
		}
	}
	return key, false
}

// servesHTTP reports whether the port carries HTTP requests, in which case a Question without a request is incomplete.
func (q *Question) servesHTTP() bool {
	svc, ok := called(q.State, q.Destination)
	if !ok {
		return true // unknown service: assume that it may serve HTTP
	}
	port, ok := svc.Port(q.Port)
	return ok && carriesRequests(port.Protocol)
}

// carriesRequests reports whether proxies see requests, rather than connections, on a port with this protocol. On a port with no declared
// protocol, they detect HTTP.
func carriesRequests(p catalog.Protocol) bool { return !p.Opaque() }

func ruleList(of intentions.Intention) string {
	if of.JWT != nil {
		return of.Summary()
	}
	texts := make([]string, len(of.Rules))
	for i, r := range of.Rules {
		texts[i] = strconv.Quote(r.String())
	}
	return strings.Join(texts, ", ")
}

// An explanation is a client.Explanation under construction.
type explanation struct {
	*Question
	client.Explanation

	// routedName is true if the destination needs no instances, and sends this caller's calls elsewhere.
	routedName bool
}

func (e *explanation) fact(mark, format string, args ...any) {
	e.Facts = append(e.Facts, client.Fact{Mark: mark, Text: fmt.Sprintf(format, args...)})
	e.Works = e.Works && mark != client.FactFail
}

// Explain returns the decision along with everything else that determines whether a request arrives. rollout reports how far the current
// state has propagated to the proxies of q.Services.
func (q *Question) Explain(rollout client.Rollout) client.Explanation {
	e := &explanation{Question: q, Explanation: client.Explanation{Position: q.State.Position(), Works: true}}
	e.addSource()
	if access, decided := q.decideAcross(); decided {
		return e.across(access)
	}
	_, local := q.caller()
	e.routedName = local && ServiceStatus(q.State, q.Destination).Routed
	routed := q.routing()
	e.addDestination(routed != nil)
	e.addRoles()
	e.addProtocolMismatches()
	e.addHosts()
	e.addBypasses()
	e.addPlans(rollout)
	if routed == nil {
		e.addVerdict(q)
		return e.Explanation
	}

	hostsWork := e.Works
	forwarded := e.addRouting(routed)
	others := e.addOtherRules(routed)
	e.addVerdict(forwarded)
	e.addPeerDoubts()

	// A name without instances has no main destination, so all of its rules count.
	rulesDiffer := e.Works && others.someDont || !e.Works && others.someWork
	if e.routedName && hostsWork && rulesDiffer {
		e.Works = false
		e.askForRequest()
	}
	return e.Explanation
}

// across completes the explanation for a decision by decideAcross.
func (e *explanation) across(access client.Access) client.Explanation {
	var routed *routing
	if access.Allowed {
		routed = e.routing()
	}
	if routed == nil {
		e.addPeerVerdict(access)
		return e.Explanation
	}

	e.addRouting(routed)
	e.addPeerVerdict(access)
	e.addPeerDoubts()
	return e.Explanation
}

// askForRequest sets the verdict for a Question that can't be decided without a method and a path.
func (e *explanation) askForRequest() {
	if e.Verdict != verdictDepends {
		e.Verdict = verdictDepends
		e.Next = append(e.Next, shell.Command("meshctl explain %s %s METHOD PATH", e.source(), e.Destination.Short()))
	}
}

// addVerdict decides the request. q is the request as the destination's proxy sees it, or nil for a redirect.
func (e *explanation) addVerdict(q *Question) {
	if q == nil {
		e.Verdict = "REDIRECTED"
		e.Access = redirected()
		return
	}
	if q.Peer != "" {
		e.addPeerVerdict(q.Decide())
		return
	}
	e.Access = q.Decide()
	if e.routedName && q.Destination == e.Destination && isRouteOnly(e.Access) && e.mayCall(e.Destination) {
		// The call lacks a target. A wider intention wouldn't help, because there is no instance to deny it.
		e.Access.Allowed, e.Access.Reason = true, string(intentions.ReasonAction)
		e.Access.Text = "intention " + e.Access.Intention.Name + " allows the use of its route and failover"
	}
	changed := q.lastChange(e.Access)
	for _, text := range deciderWarnings(e.Access) {
		e.fact(client.FactWarn, "%s", text)
	}
	mark := client.FactFail
	switch {
	case e.Access.Allowed && e.Works:
		mark, e.Verdict = client.FactOK, verdictAllowed
	case e.Access.Allowed:
		mark, e.Verdict = client.FactOK, verdictUnserved
	case e.Access.Reason == client.ReasonDepends:
		mark = client.FactWarn
		e.askForRequest()
	default:
		e.Verdict = "DENIED by policy"
		e.Next = append(e.Next, q.advice(e.Access, changed)...)
	}
	e.fact(mark, "%s%s", e.Access.Text, changed.text)
	if e.Access.Allowed {
		e.addAdmission(q)
		e.addEnvoys(q)
	}
}

func (e *explanation) addSource() {
	n, ok := e.caller()
	switch {
	case !ok || !e.mayInspect(n):
		e.fact(client.FactOK, "identity %s", e.Source)
	case ServiceStatus(e.State, n).Instances > 0:
		e.fact(client.FactOK, "service %s is running, identity %s", n.Short(), e.Source)
	case e.addExclusion(client.FactWarn, n):
	default:
		e.fact(client.FactWarn, "service %s is not registered on any node", n.Short())
		e.Next = append(e.Next, "define service "+n.Short()+" in a service file, container labels or a Nomad job")
	}
}

func (e *explanation) addDestination(routed bool) {
	if routed {
		e.addExclusion(client.FactWarn, e.Destination) // other targets may serve the request
	} else if e.addExclusion(client.FactFail, e.Destination) {
		return
	}

	name := e.Destination.Short()
	svc, ok := called(e.State, e.Destination)
	if !ok && len(e.State.PeerServices(e.Destination)) > 0 && e.sourcePeer() == "" {
		if e.mayDescribe(e.Destination) {
			e.fact(client.FactOK, "service %s has never run in this mesh, so only peer meshes can serve it", name)
		}
		return
	}
	if !ok {
		e.fact(client.FactFail, "service %s does not exist", name)
		return
	}
	if len(svc.Ports) == 0 {
		e.fact(client.FactFail, "service %s has no ports: it only makes outbound calls", name)
		return
	}
	if !e.mayDescribe(e.Destination) {
		e.fact(client.FactWarn, "service %s accepts no calls from %s; %s", name, e.source(), hiddenDetails)
		return
	}
	if port, ok := svc.Port(e.Port); !ok {
		e.fact(client.FactFail, "service %s has no port %q; it has %s", name, e.Port, portNames(svc))
	} else if e.HTTP != nil && !carriesRequests(port.Protocol) {
		e.fact(client.FactWarn, "port %s of %s is declared as %s: the proxies see connections, not requests", port.Name, name, port.Protocol)
	}
	st := ServiceStatus(e.State, e.Destination)
	if port, ok := svc.Port(e.Port); ok {
		e.addDifferences(st, port.Name, routed)
	}
	for host, rule := range e.State.EgressesOf(e.Destination) {
		if rule.Value.Proxy != "" {
			e.fact(client.FactOK, "calls to %s go through the parent proxy %s", host, rule.Value.Proxy)
		}
	}
	switch hosts := e.State.DirectEgress(e.Destination); {
	case hosts != nil:
		e.fact(client.FactOK, "service %s is outside the mesh, reached from the caller's host: %s", name, strings.Join(hosts, ", "))
	case e.routedName && st.Instances == 0 && (routed || !e.mayCall(e.Destination)):
		e.fact(client.FactOK, "service %s has no instances of its own: "+
			"callers need an intention for both this name and its targets", name)
	case routed && st.Healthy+st.Stale == 0 && (st.Instances > 0 || e.sourcePeer() == ""): // addRouting reports who serves it
	case st.Instances == 0:
		e.fact(client.FactFail, "service %s has no instances", name)
		e.Next = append(e.Next, howToRun(e.State, e.Destination))
	case st.Healthy > 0:
		e.fact(client.FactOK, "service %s: %d of %d healthy%s", name, st.Healthy, st.Instances, outside(e.State, e.Destination))
	case st.Stale > 0:
		e.fact(client.FactWarn, "service %s: no healthy instances; falling back to %d on unreachable nodes", name, st.Stale)
	default:
		e.fact(client.FactFail, "service %s: none of %d instances is healthy", name, st.Instances)
		e.Next = append(e.Next, "meshctl instances")
	}
}

// howToRun describes how to start a service's first instance. An egress rule's service has no service file.
func howToRun(s *state.Snapshot, service catalog.Name) string {
	gateways := egressGateways(s, service)
	if len(gateways) == 0 {
		return "define service " + service.Short() + " in a service file, container labels or a Nomad job"
	}
	switch node, exists := state.Nodes.Get(s, gateways[0]); {
	case !exists:
		return "node " + gateways[0] + " does not exist: fix the egress rule's gateways, or join that host to the mesh"
	case !node.Value.MayRun(service):
		return shell.Command("meshctl node allow %s %s", gateways[0], service.Short())
	default:
		return shell.Command("meshctl check --node %s", gateways[0])
	}
}

// egressGateways returns the nodes that egress rules name as the gateways of a service.
func egressGateways(s *state.Snapshot, service catalog.Name) (nodes []string) {
	for _, rec := range s.EgressesOf(service) {
		nodes = append(nodes, rec.Value.Gateways...)
	}
	return nodes
}

// outside describes the external endpoints that a service's instances represent, and where they run. It returns "" if there are none.
func outside(s *state.Snapshot, service catalog.Name) string {
	var all []string
	for key, rec := range s.InstancesOf(service) {
		if rec.Value.External != "" {
			all = append(all, rec.Value.External+" through "+key.Node)
		}
	}
	if len(all) == 0 {
		return ""
	}
	return ", outside the mesh: " + strings.Join(slices.Compact(all), ", ")
}

// maxProblemFacts is the maximum number of problems in an explanation.
const maxProblemFacts = 5

// addHosts adds the problems that the hosts on both sides report. The request fails only if no host is left to send it; addDestination
// reports whether an instance can respond.
func (e *explanation) addHosts() {
	all := e.quotableProblems(e.Destination, ServiceStatus(e.State, e.Destination).Problems)
	if source, ok := e.caller(); ok {
		st := ServiceStatus(e.State, source)
		if st.Down > 0 && st.Healthy+st.Stale == 0 {
			e.fact(client.FactFail, "service %s cannot make calls: none of its hosts is healthy", source.Short())
		}
		for _, p := range e.quotableProblems(source, st.Problems) {
			if !slices.Contains(all, p) {
				all = append(all, p)
			}
		}
	}
	for i, p := range all {
		if i == maxProblemFacts {
			e.fact(client.FactWarn, "%d more problems → meshctl check --all", len(all)-i)
			return
		}
		e.fact(client.FactWarn, "node %s: %s", p.On, p.Text)
	}
}

// quotableProblems returns the problems of a service that the reader may see, and adds a fact if there are others.
func (e *explanation) quotableProblems(service catalog.Name, problems []client.HostProblem) (quotable []client.HostProblem) {
	hidden := false

	for _, p := range problems {
		switch {
		case p.Code == catalog.ProblemBypass: // see addBypasses
		case e.mayQuote(service, p):
			quotable = append(quotable, p)
		default:
			hidden = true
		}
	}

	if hidden {
		e.fact(client.FactWarn, "hosts report problems with service %s; %s", service.Short(), hiddenDetails)
	}

	return quotable
}

func (e *explanation) addPlans(r client.Rollout) {
	for _, one := range r.Services {
		mark, note := client.FactOK, ""
		if one.Applied < one.Total {
			mark, note = client.FactWarn, "; the others are lagging or unreachable"
		}
		if one.Total > 0 {
			e.fact(mark, "configuration for %s: %d of %d proxies are up to date%s", one.Service, one.Applied, one.Total, note)
		}
	}
	for _, text := range r.Refused {
		e.fact(client.FactFail, "a proxy rejected its configuration: %s", text)
	}
	if n := len(r.Mismatched); n > 0 {
		e.fact(client.FactFail, "this decision may not be enforced: %d of these proxies are out of sync with the servers → meshctl check", n)
	}
}

// Again adds to e, the explanation of a recorded denial, how the same request would be handled now.
func Again(e *client.Explanation, r flow.Record, s *state.Snapshot, trustDomain string, now time.Time) {
	if r.Source.Kind != spiffe.KindService || r.Destination.Kind != spiffe.KindService || r.Destination.TrustDomain != trustDomain || len(r.Path) >= flow.MaxPath {
		return
	}
	q := Question{Path: r.Path, State: s, TrustDomain: trustDomain, Request: intentions.Request{
		Source: r.Source, Destination: catalog.Name{Namespace: r.Destination.Namespace, Name: r.Destination.Name}, Port: r.Port, Now: now,
	}}
	if r.DeniedBy() != "" { // the intentions have nothing to add
		return
	}
	if byToken(r.Decision) { // records omit tokens, so the request can't be reevaluated
		e.Next = q.tokenAdvice(r.Decision)
		return
	}
	if r.Kind == flow.HTTP {
		path, readings, err := intentions.ReadPath(r.Path)
		if err != nil {
			return
		}
		told := Headers{} // records keep no other header
		if r.Upgrade != "" {
			told["upgrade"] = []string{r.Upgrade}
		}
		q.HTTP = &intentions.HTTPRequest{Method: r.Method, Path: path, Readings: readings, Headers: told, AnyToken: true}
	}
	access := q.Decide()
	changed := q.lastChange(access)
	e.Access, e.Next = access, nil
	fact := client.Fact{Mark: client.FactFail, Text: "now: " + access.Text + changed.text}
	if access.Allowed {
		fact.Mark = client.FactOK
		fact.Text += ": the request has since been allowed, or the outcome depends on its headers; try again"
	} else {
		e.Next = q.advice(access, changed)
	}
	e.Facts = append(e.Facts, fact)
}

// isRouteOnly reports whether a call is denied because the deciding intention covers only intentions.RouteOnlyPort.
func isRouteOnly(access client.Access) bool {
	if access.Intention == nil || access.Reason != string(intentions.ReasonPort) {
		return false
	}
	var decided intentions.Intention
	return json.Unmarshal(access.Intention.Spec, &decided) == nil && decided.RouteOnly()
}

// deciderWarnings returns the likely mistakes in the deciding intention.
func deciderWarnings(access client.Access) []string {
	var decided intentions.Intention
	if access.Intention == nil || json.Unmarshal(access.Intention.Spec, &decided) != nil {
		return nil
	}
	warnings := decided.Warnings()
	for i, text := range warnings {
		warnings[i] = "intention " + access.Intention.Name + ": " + text
	}
	return warnings
}

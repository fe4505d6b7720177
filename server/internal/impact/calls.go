package impact

import (
	"context"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/explain"
	"github.com/meshd/meshd/server/flowhistory"
	"github.com/meshd/meshd/server/state"
)

// A loss is a reason why a call fails after the change. The zero value means that it doesn't.
type loss struct {
	why     string
	certain bool
}

// or returns the more certain of two losses, and l if they tie.
func (l loss) or(other loss) loss {
	if l.why == "" || other.certain && !l.certain {
		return other
	}

	return l
}

// addLoss records that a caller is cut. finding needs its source, destination and activity. pair names the first two.
func (a *analysis) addLoss(pair string, finding client.Finding, activity string, l loss) {
	verb := "may cut"
	if finding.Type = client.FindingMayCut; l.certain {
		finding.Type, verb = client.FindingCut, "cuts"
	}

	finding.Text = fmt.Sprintf("this change %s %s (%s): %s", verb, pair, activity, l.why)
	if l.certain || a.losses[pair].Type != client.FindingCut { // see shownDestination for how pairs can share a name
		a.losses[pair] = finding
	}
}

// A callChecker decides which calls through the mesh fail after the change.
type callChecker struct {
	*analysis

	intentions *flowhistory.Comparison
	// peers maps trust domains to the names of peer meshes, and localNames maps their services to the names that can reach them.
	peers      map[string]string
	localNames map[spiffe.ID][]catalog.Name
	protocols  map[portKey]catalog.Protocol
}

func (a *analysis) checkMeshCalls(ctx context.Context, pairs []flowhistory.LivePair) {
	c := callChecker{
		analysis: a, intentions: flowhistory.Compare(a.before, a.after, a.TrustDomain, a.reader(), a.Now),
		peers: map[string]string{}, localNames: a.before.LocalNames(), protocols: map[portKey]catalog.Protocol{},
	}
	for name, domain := range state.PeerDomains(a.before) {
		c.peers[domain] = name
	}

	for _, pair := range pairs {
		if ctx.Err() != nil {
			a.doubt("there were too many calls to check in time")
			return
		}

		if a.scope.destinations.cover(flow.Service(pair.Calls[0].Destination)) {
			c.checkPair(pair)
		}
	}
}

func (c callChecker) checkPair(pair flowhistory.LivePair) {
	source, destination := pair.Calls[0].Source, pair.Calls[0].Destination

	shown, visible := c.shownDestination(source, destination)
	if !visible {
		return
	}

	common := c.pairLoss(source, destination)

	var (
		worst  loss
		newest flowhistory.LiveCall
		open   uint64
	)

	routed := map[flow.Call]loss{}

	for _, call := range c.visibleCalls(pair.Calls) {
		if allowed, _ := c.intentions.MayAllow(call.Call); !allowed {
			continue // an earlier change has cut it
		}

		l := common.or(c.accessLoss(call.Call)).or(c.admissionLoss(call.Call))
		if !l.certain {
			l = l.or(c.routeLoss(call.Call, routed))
		}
		if call.Method == "" && pair.Open[call.Port] > 0 {
			l = l.or(c.sessionLoss(source, destination))
		}
		if l.why == "" {
			continue
		}

		if call.Method == "" {
			open += pair.Open[call.Port]
		}
		if worst.why == "" || l.certain && !worst.certain || l.certain == worst.certain && call.Last.After(newest.Last) {
			worst, newest = l, call
		}
	}

	if worst.why == "" {
		return
	}

	finding := client.Finding{Source: c.name(source), Destination: shown, Last: newest.Last}
	finding.Open = int64(open)
	c.addLoss(finding.Source+" → "+finding.Destination, finding, c.activity(newest, open), worst)
}

// shownDestination returns the name under which the reader may see a pair. A team sees the calls that a peer mesh serves for one of
// its services under the local name.
func (c callChecker) shownDestination(source, destination spiffe.ID) (name string, visible bool) {
	if c.reader().Call(&flow.Call{Source: source, Destination: destination}) {
		return c.name(destination), true
	}

	for _, local := range c.localNames[destination] {
		if c.may(acl.Read, acl.Service, local) && c.policy(c.before, local).MayAllow(source) {
			return local.Short(), true
		}
	}

	return "", false
}

// visibleCalls removes the methods and paths unless the reader may tap the destination. Otherwise, previews of made-up rules would
// reveal them.
func (c callChecker) visibleCalls(calls []flowhistory.LiveCall) []flowhistory.LiveCall {
	if c.may(acl.Tap, acl.Service, c.local(calls[0].Destination)) {
		return calls
	}

	var merged []flowhistory.LiveCall

	for _, call := range calls {
		if call.Method != "" {
			call.Method, call.Path, call.Upgrade = tally.Any, tally.AnyPath, ""
		}

		if i := slices.IndexFunc(merged, func(other flowhistory.LiveCall) bool { return other.Call == call.Call }); i < 0 {
			merged = append(merged, call)
		} else if call.Last.After(merged[i].Last) {
			merged[i].Last = call.Last
		}
	}

	return merged
}

func (c callChecker) activity(call flowhistory.LiveCall, open uint64) string {
	what := call.Method + " " + call.Path

	switch {
	case open == 1:
		return "1 open session"
	case open > 1:
		return fmt.Sprintf("%d open sessions", open)
	case call.Method == "":
		what = "connection"
	case call.Method == tally.Any:
		what = "request"
	}

	return fmt.Sprintf("last %s %s ago", what, max(c.Now.Sub(call.Last), 0).Round(time.Second))
}

// pairLoss returns a loss that applies to all calls from a source to a destination.
func (c callChecker) pairLoss(source, destination spiffe.ID) loss {
	from, to := c.local(source), c.local(destination)
	l := c.scope.domains[source.TrustDomain].or(c.scope.egress[to]).or(c.scope.sites[[2]catalog.Name{from, to}])

	if peer := c.peers[source.TrustDomain]; peer != "" && state.Exported(c.before, to, peer) && !state.Exported(c.after, to, peer) {
		l = l.or(loss{why: to.Short() + " would no longer be exported to " + peer, certain: true})
	}

	if c.scope.noMeshGateway && c.peers[source.TrustDomain]+c.peers[destination.TrustDomain] != "" {
		l = l.or(loss{why: "this mesh would have no mesh gateway"})
	}

	// The traffic history doesn't say which node called. Removing one of several hosts is routine, but denying it a service isn't.
	if nodeStays, withdrawn := c.scope.withdrawn[from]; withdrawn {
		if last := len(state.NodesOf(c.after, from)) == 0; last || nodeStays {
			l = l.or(loss{why: from.Short() + " would no longer be allowed on a node that runs it", certain: last})
		}
	}

	return l
}

// sessionLoss checks whether a drain closes a pair's open sessions. The traffic history doesn't say which instance has them.
func (c callChecker) sessionLoss(source, destination spiffe.ID) loss {
	switch {
	case c.scope.closing[c.local(destination)]:
		return loss{why: "the drain would close any of its sessions to a drained instance"}
	case c.scope.closingMeshGateway && c.peers[source.TrustDomain]+c.peers[destination.TrustDomain] != "":
		return loss{why: "the drain would close any of its sessions through a drained mesh gateway"}
	default:
		return loss{}
	}
}

// accessLoss checks the intentions, and the JWT providers that they name.
func (c callChecker) accessLoss(call flow.Call) loss {
	to := c.local(call.Destination)

	var l loss
	if l.why, l.certain = c.intentions.Denies(call); l.why != "" && !c.may(acl.Read, acl.Intention, to) {
		l.why = "the intentions would no longer allow it"
	}

	if len(c.scope.providers) == 0 || to.IsZero() {
		return l
	}

	for _, decider := range c.policy(c.after, to).Deciders(call.Source, c.Now) {
		enforced, _ := decider.Enforced()

		for _, name := range enforced.Providers() {
			lost := c.scope.providers[name]
			lost.certain = lost.certain && enforced.JWT != nil && enforced.JWT.Provider == name // a rule covers only some requests
			l = l.or(lost)
		}
	}

	return l
}

// admissionLoss checks what the destination's proxy applies after the intentions: the port's protocol, the authorizer and filters.
func (c callChecker) admissionLoss(call flow.Call) loss {
	to := c.local(call.Destination)
	if to.IsZero() || !c.scope.routes.cover(to) {
		return loss{}
	}

	before, after := state.Specs(c.before)(to), state.Specs(c.after)(to)
	was, would := before.Policy.Admission().For(call.Port), after.Policy.Admission().For(call.Port)
	if l := c.protocolLoss(call, would); l.why != "" {
		return l
	}

	newAuthorizer := would.ExtAuthz != nil && (was.ExtAuthz == nil || was.ExtAuthz.Where() != would.ExtAuthz.Where() ||
		narrows(would.ExtAuthz.Paths, was.ExtAuthz.Paths) || loses(was.ExtAuthz.ExceptPaths, would.ExtAuthz.ExceptPaths))

	switch {
	case newAuthorizer && call.Method == "":
		return loss{why: "an authorizer denies all traffic that isn't HTTP", certain: true}
	case newAuthorizer && c.question(c.after, call.Source, to, call.Port).AuthorizerFailure() != "":
		everyPath := len(would.ExtAuthz.Paths)+len(would.ExtAuthz.ExceptPaths) == 0
		return loss{why: "the authorizer would be unavailable", certain: everyPath}
	case newAuthorizer:
		return loss{why: "an authorizer would decide its requests"}
	case loses(would.Filters, was.Filters):
		return loss{why: "a new or changed filter would decide its requests"}
	case !reflect.DeepEqual(was.TLSOrigination, would.TLSOrigination):
		return loss{why: "the TLS settings for the instances would change"}
	default:
		return loss{}
	}
}

// protocolLoss checks a call to a port whose callers would start or stop using HTTP. admission is the port's after the change.
func (c callChecker) protocolLoss(call flow.Call, admission traffic.Admission) loss {
	was, would := c.protocol(c.before, call), c.protocol(c.after, call)

	if call.Method == "" && would.HTTP() && !was.HTTP() {
		// A port without a declared protocol would have detected HTTP.
		return loss{why: "the port would accept only HTTP", certain: !was.Opaque()}
	}
	if call.Method == "" || was.Opaque() || !would.Opaque() {
		return loss{}
	}

	_, sessionAllowed := c.intentions.MayAllow(flow.Call{Source: call.Source, Destination: call.Destination, Port: call.Port})
	_, fromGateway := state.Gateways.Get(c.after, c.local(call.Source))
	why := "the port would be " + string(would) + ", and "

	switch {
	case !sessionAllowed:
		return loss{why: why + "the intentions allow only HTTP", certain: true}
	case admission.ExtAuthz != nil:
		return loss{why: why + "an authorizer denies all traffic that isn't HTTP", certain: true}
	case fromGateway:
		return loss{why: why + "a gateway can't send HTTP requests to it", certain: true}
	case len(admission.Filters) > 0:
		return loss{why: why + "a filter may require HTTP"}
	default:
		return loss{}
	}
}

// A portKey names a port of a local service in one state.
type portKey struct {
	policyKey

	port string
}

// protocol returns the protocol that callers use for a call's port.
func (c callChecker) protocol(s *state.Snapshot, call flow.Call) catalog.Protocol {
	key := portKey{policyKey{s, c.local(call.Destination)}, call.Port}
	if _, ok := c.protocols[key]; !ok {
		c.protocols[key] = c.question(s, call.Source, key.destination, call.Port).Protocol()
	}

	return c.protocols[key]
}

// routeLoss checks whether a call still finds an instance. It is recorded under the service that received it, so this tries each name
// that could have led there. known caches the results for one pair.
func (c callChecker) routeLoss(call flow.Call, known map[flow.Call]loss) loss {
	service := flow.Service(call.Destination)
	if !c.scope.routes.cover(service) {
		return loss{}
	}

	received := traffic.Ref{Peer: c.peers[call.Destination.TrustDomain], Service: service}
	names := append([]traffic.Ref{received}, c.senders(call)...)

	hasRoute := func(name traffic.Ref) bool {
		path := state.Routes.Path(name.Service)
		return c.before.Has(path) || c.after.Has(path)
	}
	if call.Method != "" && !slices.ContainsFunc(names, hasRoute) {
		call.Method, call.Path, call.Upgrade = tally.Any, tally.AnyPath, "" // all requests take the same way
	}

	if l, ok := known[call]; ok {
		return l
	}

	var result loss
	survives := false

	for _, name := range names {
		before := c.legs(c.before, call, name)
		if !slices.ContainsFunc(before, func(leg explain.Leg) bool { return leg.Ref() == received }) {
			continue
		}

		// A name that already fails, such as one without an intention, isn't the one that the caller uses.
		if !slices.ContainsFunc(before, func(leg explain.Leg) bool { return leg.Failure == "" || !leg.Certain }) {
			continue
		}

		l := c.newFailure(before, c.legs(c.after, call, name))
		result, survives = result.or(l), survives || !l.certain
	}

	result.certain = result.certain && !survives

	for _, name := range names {
		if result.why == "" && name.Peer == "" {
			result = c.subsetLoss(call, name.Service, received)
		}
	}

	known[call] = result

	return result
}

// subsetLoss checks the subsets and roles of a service that a caller's upstream, or a peer mesh's route, may select. That choice isn't
// recorded. Roles exist to be selected, but subsets often empty after a release, so their callers aren't all named.
func (c callChecker) subsetLoss(call flow.Call, service catalog.Name, received traffic.Ref) (l loss) {
	policy, _ := state.ServicePolicies.Get(c.before, service)

	for _, subset := range slices.Sorted(maps.Keys(policy.Value.For(call.Port).Subsets)) {
		before := c.question(c.before, call.Source, service, call.Port).SubsetLeg(subset)
		if before.Failure != "" || before.Ref() != received {
			continue
		}
		if c.question(c.after, call.Source, service, call.Port).SubsetLeg(subset).Failure == "" {
			continue
		}

		switch _, isRole := policy.Value.Roles.Find(subset); {
		case !c.may(acl.Read, acl.Service, service):
			l = loss{why: "it may select instances that would be unavailable"}
		case isRole:
			l = l.or(loss{why: "it may select the role " + subset + ", which would have no instance"})
		default:
			c.doubt("subset %s of %s would have no instance, and the servers don't know which callers select it", subset, service.Short())
		}
	}

	return l
}

// senders returns the other local names whose routes or failovers can lead to a call's destination.
func (c callChecker) senders(call flow.Call) (names []traffic.Ref) {
	if c.local(call.Source).IsZero() {
		return nil // routes don't apply to other meshes
	}

	senders := c.localNames[call.Destination]
	if to := c.local(call.Destination); !to.IsZero() {
		senders = c.before.SendersTo(to)
	}

	for _, sender := range senders {
		names = append(names, traffic.Ref{Service: sender})
	}

	return names
}

func (c callChecker) newFailure(before, after []explain.Leg) (l loss) {
	for _, leg := range after {
		failedBefore := slices.ContainsFunc(before, func(old explain.Leg) bool {
			return old.Target == leg.Target && old.Failure != "" && (old.Certain || !leg.Certain)
		})
		if leg.Failure != "" && !failedBefore {
			l = l.or(loss{why: c.failureOf(leg), certain: leg.Certain})
		}
	}

	return l
}

// legs returns where a call goes if it is made to a name.
func (c callChecker) legs(s *state.Snapshot, call flow.Call, name traffic.Ref) []explain.Leg {
	q := c.question(s, call.Source, name.Service, call.Port)
	q.Peer = name.Peer

	if name.Service != flow.Service(call.Destination) {
		if _, ok := state.Specs(c.before)(name.Service).Service.Port(call.Port); !ok {
			q.Port = ""
		}
	}

	if call.Method == "" {
		return q.Legs(true)
	}

	// A template's variable segments are left to the rules that match its prefix.
	exact := call.Method != tally.Any && call.Path != tally.AnyPath
	q.Path = strings.NewReplacer("{", "", "}", "").Replace(call.Path)

	path, readings, err := intentions.ReadAnyPath(q.Path)
	if err != nil || !exact {
		exact, q.Path, call.Method = false, "/", "GET"
		path, readings, _ = intentions.ReadAnyPath(q.Path)
	}

	q.HTTP = &intentions.HTTPRequest{
		Method: call.Method, Path: path, Readings: readings, Headers: explain.Headers{}, Bearer: &intentions.Bearer{},
	}

	return q.Legs(exact)
}

func (a *analysis) question(s *state.Snapshot, source spiffe.ID, destination catalog.Name, port string) *explain.Question {
	return &explain.Question{
		State: s, TrustDomain: a.TrustDomain,
		Request: intentions.Request{Source: source, Destination: destination, Port: port, Now: a.Now},
		Policy:  func(service catalog.Name) *intentions.Policy { return a.policy(s, service) },
	}
}

// failureOf returns why a leg fails, without naming a target that the reader may not read.
func (a *analysis) failureOf(leg explain.Leg) string {
	target := leg.Service
	if leg.Peer != "" {
		target = catalog.Name{}
	}

	if !a.may(acl.Read, acl.Service, target) {
		return "its destination would be unavailable"
	}

	return leg.Failure
}

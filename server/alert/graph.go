package alert

import (
	"cmp"
	"maps"
	"slices"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
)

// A callGraph is a survey arranged by service. Its lists are sorted, so that every server reaches the same conclusions.
type callGraph struct {
	services []*service
	byName   map[string]*service
	edges    map[pair]*edge
}

// A service is a vertex of the call graph.
type service struct {
	name catalog.Name
	// key is "namespace/name", or the SPIFFE ID of a service in another mesh.
	key                   string
	local, http           bool
	callers, dependencies []*edge
	// peer is set for a peer mesh's service that has callers here. calledAs is the key of the local name, if it serves that one.
	peer, calledAs string
	// inbound, usual and waiting are the sums over callers.
	inbound series
	usual   baseline
	waiting flow.Waiting
	// attempts and recent are the calls to each instance during TrafficWindow and RecentWindow.
	attempts, recent map[catalog.InstanceKey]*flow.Counts
	nodes            []string                // cached by nodesOf
	byNode           map[string]*flow.Counts // the attempts at each node
	// slow is nil unless findSlowGroups has found one.
	slow *slowGroup
}

// An edge is the traffic from one service to another.
type edge struct {
	pair      pair
	from, to  *service
	tcp, http bool
	// seen is the caller's view, and served the destination's.
	seen, served series
	usual        *baseline
	// attempts holds the calls to each of the destination's instances, and allAttempts their sum.
	attempts    map[target]*flow.Counts
	allAttempts flow.Counts
	// failure is a typical record of the proxies' own errors. It is zero if they account for few of the edge's errors.
	failure flow.Record
	// open is set if the destination itself reports waiting requests, which shows that they have arrived.
	open    bool
	waiting flow.Waiting

	// triedStopped is set if calls without a healthy instance reached the proxy of a stopped one.
	triedStopped bool
}

func (e *edge) is(kind conditionKind) condition { return condition{kind, e.from.key, e.to.key} }

// An edgeKey holds the keys of a caller and its destination.
type edgeKey [2]string

func (e *edge) key() edgeKey { return edgeKey{e.from.key, e.to.key} }

// newCallGraph completes the survey's edges in place, and connects them.
func newCallGraph(v *survey, trustDomain string) *callGraph {
	edges := v.pairs
	g := &callGraph{byName: map[string]*service{}, edges: edges}
	for p := range v.usual { // an edge whose calls all hang has no rows
		at(edges, p)
	}
	waiting := v.edges.Waiting()
	for _, group := range waiting {
		if group.Direction == flow.Inbound {
			at(edges, pair{group.Source, group.Destination}).open = true
		}
	}
	for _, group := range flow.MergeWaiting(waiting) {
		at(edges, pair{group.Source, group.Destination}).waiting.Add(group.Waiting)
	}
	maps.DeleteFunc(edges, func(p pair, _ *edge) bool { return p.to.IsZero() })
	for _, p := range slices.SortedFunc(maps.Keys(edges), func(a, b pair) int {
		return tally.Compare(flow.Call{Source: a.from, Destination: a.to}, flow.Call{Source: b.from, Destination: b.to})
	}) {
		e := edges[p]
		e.pair, e.from, e.to = p, g.service(p.from, trustDomain), g.service(p.to, trustDomain)
		e.from.dependencies, e.to.callers = append(e.from.dependencies, e), append(e.to.callers, e)
		e.usual = cmp.Or(v.usual[p], &baseline{})
		e.to.waiting.Add(e.waiting)
		e.to.usual.add(&e.usual.sample)
		e.to.http = e.to.http || e.http
		if !e.to.local { // its proxies report to their own mesh, and that silence is no sign of lost or hung calls
			e.served = e.seen
		}
		for i := range steps {
			e.seen[i] = experienced(e.seen[i], e.served[i], e.tcp)
			e.to.inbound[i].add(&e.seen[i])
		}
	}
	addDetails(edges, v)
	return g
}

func isLocal(id spiffe.ID, trustDomain string) bool {
	return id.TrustDomain == trustDomain && id.Kind == spiffe.KindService
}

func serviceKey(id spiffe.ID, trustDomain string) string {
	if !isLocal(id, trustDomain) {
		return id.String()
	}

	return flow.Service(id).String()
}

func (g *callGraph) service(id spiffe.ID, trustDomain string) *service {
	name, key, local := flow.Service(id), serviceKey(id, trustDomain), isLocal(id, trustDomain)
	if g.byName[key] == nil {
		s := &service{name: name, key: key, local: local, attempts: map[catalog.InstanceKey]*flow.Counts{}, recent: map[catalog.InstanceKey]*flow.Counts{}}
		s.byNode = map[string]*flow.Counts{}
		g.byName[key], g.services = s, append(g.services, s)
	}
	return g.byName[key]
}

// find returns a local service, even if it has had no calls lately.
func (g *callGraph) find(name catalog.Name) *service {
	return cmp.Or(g.byName[name.String()], &service{name: name, key: name.String(), local: true})
}

// addDetails adds the attempts and the reasons for failures to the edges.
func addDetails(edges map[pair]*edge, v *survey) {
	for p, e := range edges {
		e.attempts = v.attempts[p]
		for to, counts := range e.attempts {
			e.allAttempts.Add(*counts)
			at(e.to.byNode, to.node).Add(*counts)
			at(e.to.attempts, catalog.InstanceKey{Service: e.to.name, Node: to.node, ID: to.instance}).Add(*counts)
		}
		for to, counts := range v.recent[p] {
			at(e.to.recent, catalog.InstanceKey{Service: e.to.name, Node: to.node, ID: to.instance}).Add(*counts)
		}
	}
	failures := map[*edge][]*flow.Record{}
	for i, r := range v.failures {
		if e := edges[pair{r.Source, r.Destination}]; e != nil && r.Verdict == flow.Failed {
			failures[e] = append(failures[e], &v.failures[i])
		}
	}
	for e, records := range failures {
		e.chooseFailure(records, v.start.Add(TrafficWindow))
	}
}

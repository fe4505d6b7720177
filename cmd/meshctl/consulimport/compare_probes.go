package consulimport

import (
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
)

// maxCachedProbes limits the memory for the probes of one name. Callers with different HTTP rules each add their own.
const maxCachedProbes = 100_000

// A probe is a sample request that both systems have routed.
type probe struct {
	*probeGroup
	// request is what the caller sends, and the others are what each system delivers.
	request, inConsul, inMesh Request
}

// A probeGroup holds the probes of a batch that match the same route in Consul and the same action in the mesh.
type probeGroup struct {
	*portRouter
	route  int
	action *traffic.Action
	probes []*probe
	// services are those that can receive the probes in either system.
	services []catalog.Name
	// differs records whether any outcome differs, for each kind of caller so far.
	differs map[receiverKey]bool
}

// A receiverKey is equal for the callers that a probeGroup's services treat alike.
type receiverKey struct{ class, traits string }

// A batch holds the probes for up to maxCombined rules.
type batch struct {
	probes []*probe
	groups []*probeGroup
}

// A portRouter is the mesh's routing for one port, as some callers get it.
type portRouter struct {
	port      string
	router    *traffic.Router
	targetsOf map[catalog.Name][]traffic.Target
}

// A probeCache lets the callers of one name share their routed probes.
type probeCache struct {
	routers map[string]*portRouter
	// byCaller is keyed by a caller's HTTP rules, and byRules by the rules of one batch.
	byCaller map[batchKey][]*batch
	byRules  map[batchKey]*batch
	size     int
}

type batchKey struct {
	router *portRouter
	rules  string
}

func newProbeCache() probeCache {
	return probeCache{routers: map[string]*portRouter{}, byCaller: map[batchKey][]*batch{}, byRules: map[batchKey]*batch{}}
}

// batches returns the caller's probes for a port.
func (c *caller) batches(port string) ([]*batch, error) {
	router, err := c.routerFor(port)
	if err != nil {
		return nil, err
	}

	key := batchKey{router, c.keyOf(c.rules)}
	if all, known := c.probes.byCaller[key]; known {
		return all, nil
	}

	if c.probes.size > maxCachedProbes {
		c.probes = newProbeCache()
	}

	chunks := slices.Collect(slices.Chunk(probedRules(c.model.routers[c.name], c.specs[c.name].Route.Rules, c.rules), maxCombined))
	if len(chunks) == 0 {
		chunks = [][]intentions.Rule{nil}
	}

	for _, rules := range chunks {
		chunk := batchKey{router, c.keyOf(rules)}
		if c.probes.byRules[chunk] == nil {
			c.probes.byRules[chunk] = c.newBatch(router, routeProbes(rules))
			c.probes.size += len(c.probes.byRules[chunk].probes)
		}
		c.probes.byCaller[key] = append(c.probes.byCaller[key], c.probes.byRules[chunk])
	}

	return c.probes.byCaller[key], nil
}

// routerFor returns the router that the caller's proxy would use for a port.
func (c *caller) routerFor(port string) (*portRouter, error) {
	// Apart from the route's rules, which are costly to plan, only the failover rules depend on the caller.
	unrouted := traffic.NewPlan(c.source, c.name, port, func(service catalog.Name) traffic.Specs {
		specs := c.specsOf(service)
		specs.Route.Rules = nil
		return specs
	})

	key := c.keyOf([]any{port, c.matchedRules(), unrouted.Settings.FailoverRules})
	if known := c.probes.routers[key]; known != nil {
		return known, nil
	}

	router, err := traffic.Compile(c.name, port, traffic.NewPlan(c.source, c.name, port, c.specsOf))
	if err != nil {
		return nil, err
	}

	r := &portRouter{port: port, router: router, targetsOf: map[catalog.Name][]traffic.Target{}}
	for _, to := range router.Targets {
		r.targetsOf[to.Service] = append(r.targetsOf[to.Service], to)
	}
	c.probes.routers[key] = r

	return r, nil
}

// newBatch routes requests in both systems.
func (n *calledName) newBatch(r *portRouter, requests []Request) *batch {
	b := &batch{}

	for _, req := range requests {
		route := slices.IndexFunc(n.routes, func(r modelRoute) bool { return r.accepts(req) })
		action, delivered := r.forward(req)

		at := slices.IndexFunc(b.groups, func(g *probeGroup) bool { return g.route == route && g.action == action })
		if at < 0 {
			at, b.groups = len(b.groups), append(b.groups, n.newGroup(r, route, action))
		}

		p := &probe{probeGroup: b.groups[at], request: req, inConsul: n.routes[route].forward(req), inMesh: delivered}
		b.probes, p.probes = append(b.probes, p), append(p.probes, p)
	}

	return b
}

func (n *calledName) newGroup(r *portRouter, route int, action *traffic.Action) *probeGroup {
	services := map[catalog.Name]bool{}

	for _, leg := range n.legs[route] {
		for _, to := range leg.targets {
			services[to.service] = true
		}
	}
	for _, choice := range r.router.Choices {
		if choice.Action == action {
			services[r.router.Targets[choice.Target].Service] = true
		}
	}

	return &probeGroup{portRouter: r, route: route, action: action, services: sortedNames(services), differs: map[receiverKey]bool{}}
}

// forward returns the action that a request matches, and the request as the destination's proxy receives it.
func (r *portRouter) forward(req Request) (*traffic.Action, Request) {
	routed := &traffic.Request{Method: req.Method, Host: req.Headers[hostHeader], Query: req.Query, Headers: req}
	if parsed := req.http(); parsed != nil {
		routed.Path = parsed.Path
	}

	choice, _ := r.router.Decide(routed, usableTargets(func(int) bool { return false }))
	action := choice.Action

	if rewrite := action.Rewrite; rewrite != nil {
		req.Path = string(action.AppendPath(nil, rewrite, req.Path, routed.Path))
		if rewrite.Host != "" {
			req = req.withHeaders(nil, map[string]string{hostHeader: rewrite.Host})
		}
	}
	if change := action.RequestHeaders; change != nil {
		req = req.withHeaders(change.Remove, change.Set, change.Add)
	}

	return action, req
}

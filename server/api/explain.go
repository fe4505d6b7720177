package api

import (
	"cmp"
	"errors"
	"fmt"
	"strings"
	"sync"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/explain"
	"github.com/meshd/meshd/server/internal/apierr"
	"github.com/meshd/meshd/server/internal/resource"
	"github.com/meshd/meshd/server/state"
)

// question parses an access query and takes a state snapshot for it. The caller must be able to read the destination's or the source's
// intentions.
func (a *API) question(c *call) (*explain.Question, error) {
	req, err := body[client.AccessRequest](c, "request")
	if err != nil {
		return nil, err
	}
	var p catalog.Problems
	q := &explain.Question{TrustDomain: a.cfg.Info.TrustDomain, Request: intentions.Request{Port: req.Port, Now: a.cfg.Now()}}
	if req.Source, err = a.peerSource(req.Source); err != nil {
		p.Add("source", "%v", err)
	} else if q.Source, err = sourceID(q.TrustDomain, req.Source); err != nil {
		p.Add("source", "%v", err)
	}
	if q.Peer, req.Destination = catalog.CutPeer(req.Destination); q.Peer != "" && q.Source.TrustDomain != q.TrustDomain {
		p.Add("source", "must be a service in this mesh when the destination is in a peer mesh")
	}
	if q.Destination, err = catalog.ParseName(req.Destination); err != nil {
		p.Add("destination", "%v", err)
	}
	switch {
	case (req.Method == "") != (req.Path == ""):
		p.Add("path", "specify both a method and a path, or neither")
	case req.Path != "":
		q.Path, q.Query, _ = strings.Cut(req.Path, "?")
		first, readings, err := intentions.ReadAnyPath(q.Path)
		if err != nil {
			p.Add("path", "a proxy would reject this path with status 400: %v", err)
		}
		q.HTTP = &intentions.HTTPRequest{Method: req.Method, Path: first, Readings: readings, Query: q.Query, Headers: explain.Headers(req.Headers), Bearer: &intentions.Bearer{}}
	case len(req.Headers) > 0:
		p.Add("headers", "headers require a method and a path")
	}
	if err := p.Err(); err != nil {
		return nil, apierr.Invalid("request", err)
	}
	if err := a.mayAsk(c, q.Source, q.Destination); err != nil {
		return nil, err
	}
	if q.State, err = a.fresh(c); err != nil {
		return nil, err
	}
	if err := resource.CheckNamespace(q.State, c.who, q.Destination.Namespace); err != nil && q.Peer == "" {
		return nil, err
	}
	if err := cmp.Or(q.CheckOpaque(), q.CheckRewrite()); err != nil {
		return nil, apierr.Invalid("request", err)
	}
	if q.Source.TrustDomain != q.TrustDomain {
		return q, nil
	}
	return q, resource.CheckNamespace(q.State, c.who, q.Source.Namespace)
}

// mayAsk requires that the caller can read the intentions of either side.
func (a *API) mayAsk(c *call, from spiffe.ID, to catalog.Name) error {
	source := a.serviceOf(from)
	return c.authorize(acl.Read, acl.Intention, acl.Request{Namespace: to.Namespace, Name: to.Name, SourceNamespace: source.Namespace, Source: source.Name})
}

// sourceID parses source as a SPIFFE ID or as the name of a service in this mesh.
func sourceID(trustDomain, source string) (spiffe.ID, error) {
	if id, err := spiffe.Parse(source); err == nil {
		return id, nil
	}
	n, err := catalog.ParseName(source)
	if err != nil {
		return spiffe.ID{}, fmt.Errorf("%w; expected \"service\", \"ns/service\" or a SPIFFE ID", err)
	}
	return spiffe.Service(trustDomain, n.Namespace, n.Name), nil
}

func (a *API) check(c *call) (any, error) {
	q, err := a.question(c)
	if err != nil {
		return nil, err
	}
	access, targets := q.Check()
	for _, target := range targets {
		if err := a.mayAsk(c, q.Source, target); err != nil {
			return nil, hiddenTarget(err)
		}
	}
	return access, nil
}

// explain returns the access decision, along with the other factors that determine whether a request arrives.
func (a *API) explain(c *call) (any, error) {
	q, err := a.question(c)
	if err != nil {
		return nil, err
	}
	if err := known(c, q); err != nil {
		return nil, err
	}
	withActivity, err := boolParameter(c.URL.Query(), "now")
	if err != nil {
		return nil, err
	}
	port := q.Port // Explain fills in the default port
	rollout, _ := a.cfg.Fleet.Propagation(q.State.Position(), q.Services())
	q.MayRead = func(target catalog.Name) bool { return a.mayAsk(c, q.Source, target) == nil }
	q.MayInspect = func(service catalog.Name) bool { return c.may(acl.Read, acl.Service, resource.ServiceScope(service)) }
	e := q.Explain(shownPropagation(c, rollout))
	if e.Routing != nil {
		for _, way := range e.Routing.Ways { // the explanation reveals each target's intentions
			if err := a.mayAsk(c, q.Source, way.Service); err != nil {
				return nil, hiddenTarget(err)
			}
		}
	}

	// Both steps wait for the same hosts, so they run concurrently.
	var pending sync.WaitGroup
	if withActivity {
		scope := q.Scope(port, e.Routing)
		pending.Go(func() { e.Activity = new(scope.Activity(observeActivity(a, c, q.Source, scope))) })
	}

	discoverer{a}.addToExplanation(c, q, &e)
	pending.Wait()

	return e, nil
}

// hiddenTarget replaces a permission error, which would name a route's target.
func hiddenTarget(err error) error {
	kind := acl.ErrDenied
	if errors.Is(err, acl.ErrUnauthenticated) {
		kind = acl.ErrUnauthenticated
	}
	return fmt.Errorf("%w: the request is routed to %s", kind, explain.HiddenService)
}

// known rejects a query about nonexistent services, and suggests similar names that the caller may see.
func known(c *call, q *explain.Question) error {
	for _, name := range q.Services() {
		// A destination's owner can ask about any source, and must not learn from that which services other teams have.
		hidden := name != q.Destination && !c.may(acl.Read, acl.Service, resource.ServiceScope(name))
		if hidden || explain.Exists(q.State, name) {
			continue
		}
		var have []string
		for _, other := range state.Services.Near(q.State, name) {
			if c.may(acl.Read, acl.Service, acl.Request{Namespace: other.Namespace, Name: other.Name}) {
				have = append(have, other.Short())
			}
		}
		e := apierr.NotFound(client.KindService, name.Short(), have)
		e.Next = cmp.Or(e.Next, "list the services with meshctl services")
		return e
	}
	return nil
}

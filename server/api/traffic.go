package api

import (
	"context"
	"net/http"
	"slices"
	"strings"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/explain"
	"github.com/meshd/meshd/server/flowhistory"
	"github.com/meshd/meshd/server/internal/apierr"
	"github.com/meshd/meshd/server/internal/resource"
	"github.com/meshd/meshd/server/state"
)

// defaultDenials is the default number of denials listed.
const defaultDenials = 100

// tapped returns the authorization object for a query's destination. A query without a single destination covers all that the caller may tap.
func tapped(req *http.Request) acl.Request {
	n, err := flow.ParseServices(req.URL.Query().Get("dst"))
	switch {
	case err != nil: // missing or invalid; the handler reports that to callers who may tap some service
		return acl.Request{Some: true}
	case n.Name == "*" || n.Name == "":
		return acl.Request{Some: true, Namespace: n.Namespace}
	default:
		return acl.Request{Namespace: n.Namespace, Name: n.Name}
	}
}

// serviceOf returns the authorization scope of one side of a request. Anything other than a service of this mesh requires access to all
// services.
func (a *API) serviceOf(id spiffe.ID) acl.Request {
	if id.Kind != spiffe.KindService || id.TrustDomain != a.cfg.Info.TrustDomain {
		return acl.Request{}
	}
	return acl.Request{Namespace: id.Namespace, Name: id.Name}
}

// shown filters a response to what the caller may see: individual requests to services that it may tap, and counters where it may read either
// side. It also hides the names of unrelated hosts.
func (a *API) shown(c *call, all flow.Answer) flow.Answer {
	all.Records = slices.DeleteFunc(slices.Clone(all.Records), func(r flow.Record) bool {
		return !c.may(acl.Tap, acl.Service, a.serviceOf(r.Destination))
	})
	for i := range all.Records {
		all.Records[i].Outcome = all.Records[i].Result().Outcome()
	}

	if all.Sample != nil {
		sample := *all.Sample
		sample.Edges = slices.DeleteFunc(slices.Clone(sample.Edges), func(e flow.Edge) bool {
			return !c.may(acl.Read, acl.Service, a.serviceOf(e.Destination)) && !c.may(acl.Read, acl.Service, a.serviceOf(e.Source))
		})
		if len(sample.Edges) == 0 && !c.seesNode(sample.Node) {
			sample.Node = ""
		}
		all.Sample = &sample
	}

	all.Silent = slices.Clone(all.Silent)
	for i, entry := range all.Silent {
		node, problem, _ := strings.Cut(entry, ": ")
		if !strings.HasPrefix(node, "server ") && !c.seesNode(node) {
			all.Silent[i] = flowhistory.HiddenHost + ": " + problem
		}
	}

	return all
}

// seesNode reports whether the caller may read a node.
func (c *call) seesNode(name string) bool {
	return c.may(acl.Read, acl.Node, resource.NamedScope(name))
}

// flowQuery parses the request's flow query.
func flowQuery(c *call, want flow.Want) (flow.Query, error) {
	q, err := flow.ParseQuery(want, c.URL.Query())
	return q, memoryError(err)
}

func (a *API) tap(c *call) (any, error) { return a.streamFlow(c, flow.Records) }

func (a *API) top(c *call) (any, error) { return a.streamFlow(c, flow.Edges) }

// streamFlow streams the hosts' responses as they arrive.
func (a *API) streamFlow(c *call, want flow.Want) (any, error) {
	q, err := flowQuery(c, want)
	if err != nil {
		return nil, err
	}
	return streamAnswers(a, c, func(ctx context.Context, emit func(flow.Answer) error) error {
		return a.cfg.Ask(ctx, q, emit)
	}, func(piece flow.Answer) flow.Answer { return a.shown(c, piece) })
}

// collect waits for the responses to a non-streaming query.
func (a *API) collect(c *call, q flow.Query) (flow.Answer, error) {
	// The hosts don't know what the caller may see, so other teams' records would use up its limit.
	limit := q.Limit
	filtered := limit > 0 && !c.may(acl.Tap, acl.Service, acl.Request{})
	if filtered {
		q.Limit = flow.MaxLimit
	}

	all := flow.Answer{Records: []flow.Record{}}
	err := a.cfg.Ask(c.Context(), q, func(piece flow.Answer) error {
		all = piece
		return nil
	})
	if err != nil {
		return all, &client.Error{Code: client.CodeUnavailable, Message: err.Error(), Next: "try again in a moment"}
	}

	visible := a.shown(c, all)
	switch {
	case filtered && len(visible.Records) >= limit:
		visible.Records = visible.Records[:limit]
	case filtered && len(all.Records) >= flow.MaxLimit: // the caller may have older records
		visible.Kept = visible.Kept.Worse(flow.Kept{Since: all.Records[len(all.Records)-1].Time})
	case visible.Records == nil:
		visible.Records = []flow.Record{}
	}

	return visible, nil
}

func (a *API) denials(c *call) (any, error) {
	q, err := flowQuery(c, flow.Denials)
	if err != nil {
		return nil, err
	}
	if q.Limit == 0 {
		q.Limit = defaultDenials
	}
	return a.collect(c, q)
}

// explainID explains a request that a proxy didn't forward, given the ID that it returned to its client. The record shows the decision at the
// time, and the latest intentions show the decision now.
func (a *API) explainID(c *call) (any, error) {
	q := flow.Query{Want: flow.Find, ID: c.PathValue("id")}
	if err := q.Validate(); err != nil {
		return nil, apierr.BadField("id", "%v", err)
	}
	found, err := a.collect(c, q)
	if err != nil {
		return nil, err
	}
	if len(found.Records) == 0 {
		return nil, client.UnknownID(q.ID, found)
	}
	s, err := a.fresh(c)
	if err != nil {
		return nil, err
	}
	r := client.Telling(found.Records)
	e := client.RecountWithPeers(r, a.cfg.Info.TrustDomain, state.PeerDomains(s), a.cfg.Now())
	e.Records = found.Records // from both sides, or from two requests if IDs collide
	e.Position = s.Position()
	if r.Verdict == flow.Denied {
		explain.Again(&e, r, s, a.cfg.Info.TrustDomain, a.cfg.Now())
	}
	explain.AdviseOnProtocol(&e, r, s)
	return e, nil
}

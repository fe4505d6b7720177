package api

import (
	"encoding/json"
	"fmt"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/flowhistory"
	"github.com/meshd/meshd/server/internal/apierr"
	"github.com/meshd/meshd/server/internal/resource"
	"github.com/meshd/meshd/server/state"
)

func suggestParameters() []parameter {
	return append(flowParameters("src", "dst"), windowStart,
		parameter{"denied", "Also cover calls that were denied", boolean},
		parameter{"no_rules", "Allow entire ports instead of generating HTTP rules", boolean})
}

// policyReader returns the reader for responses that reveal both a destination's paths and its intentions.
func (a *API) policyReader(c *call) flowhistory.Reader {
	reader := a.flowReader(c, flow.Window{By: flow.ByCall})
	taps := reader.Call
	reader.Call = func(one *flow.Call) bool {
		return taps(one) && c.may(acl.Read, acl.Intention, a.serviceOf(one.Destination))
	}
	return reader
}

func (a *API) suggest(c *call) (any, error) {
	w, err := a.window(c, suggestParameters(), "denied", "no_rules")
	if err != nil {
		return nil, err
	}
	q := client.SuggestQuery{Source: w.Source, Destination: w.Destination, Since: w.Since}
	for name, on := range map[string]*bool{"denied": &q.Denied, "no_rules": &q.NoRules} {
		if *on, err = boolParameter(c.URL.Query(), name); err != nil {
			return nil, err
		}
	}
	if err := c.authorize(acl.Read, acl.Intention, tapped(c.Request)); err != nil {
		return nil, err
	}
	s, err := a.fresh(c)
	if err != nil {
		return nil, err
	}
	suggestion, err := a.cfg.Flows.Suggest(c.Context(), a.policyReader(c), s, q)
	if c.what.Some && c.mayPlan(acl.Request{Namespace: c.what.Namespace}) != nil {
		suggestion.Notes = append(suggestion.Notes, "the suggestions cover only destinations that you are allowed to tap and whose intentions you can read")
	}
	return suggestion, memoryError(err)
}

func (c *call) mayPlan(destination acl.Request) error {
	if err := c.authorize(acl.Tap, acl.Service, destination); err != nil {
		return err
	}
	return c.authorize(acl.Read, acl.Intention, destination)
}

func (a *API) planIntentions(c *call) (any, error) {
	req, err := body[client.PlanRequest](c, "plan")
	if err != nil {
		return nil, err
	}
	change, err := a.plannedChange(req)
	if err != nil {
		return nil, err
	}
	s, err := a.fresh(c)
	if err != nil {
		return nil, err
	}
	if req.Only {
		if err := c.mayPlan(acl.Request{}); err != nil {
			return nil, err
		}
	}
	for _, key := range prunable(s, req) {
		if _, named := change[key]; named {
			continue
		}
		// The error below names a member of the set, which only the set's readers may learn.
		if c.mayPlan(acl.Request{Namespace: key.DestinationNamespace, Name: key.Destination}) != nil {
			if err := c.authorize(acl.Read, acl.Set, resource.NamedScope(req.Prune)); err != nil {
				return nil, err
			}
		}
		change[key] = nil
	}
	for key, spec := range change {
		// Reject rather than filter: "nothing breaks" must not mean "nothing that you can see".
		if err := c.mayPlan(acl.Request{Namespace: key.DestinationNamespace, Name: key.Destination}); err != nil {
			return nil, err
		}
		if _, stored := state.Intentions.Get(s, key); spec == nil && !stored {
			return nil, apierr.NotFound(client.KindIntention, key.String(), nil)
		}
	}
	impact, err := a.cfg.Flows.Plan(c.Context(), a.policyReader(c), s, change, req.Since)
	return impact, memoryError(err)
}

// prunable returns the stored intentions that a plan deletes unless it names them.
func prunable(s *state.Snapshot, req client.PlanRequest) []intentions.Key {
	if !req.Only && req.Prune == "" {
		return nil
	}
	return slices.DeleteFunc(state.Intentions.Keys(s), func(key intentions.Key) bool {
		return !req.Only && resource.SetOf(s, client.IntentionRef(key)) != req.Prune
	})
}

// storedIntention returns the intention that i would replace, or the zero one.
func (a *API) storedIntention(i intentions.Intention) intentions.Intention {
	key, _ := i.Key() // an invalid key finds nothing
	rec, _ := state.Intentions.Get(a.cfg.State.Snapshot(), key.In(a.cfg.Info.TrustDomain))
	return rec.Value
}

// plannedChange checks the intentions that a request names.
func (a *API) plannedChange(req client.PlanRequest) (flowhistory.Change, error) {
	var p catalog.Problems
	change := flowhistory.Change{}
	add := func(at, source, destination string, spec *intentions.Intention) {
		key, err := intentions.ParseKey(source, destination)
		key = key.In(a.cfg.Info.TrustDomain)
		if _, twice := change[key]; err != nil {
			p.Add(at, "%v", err)
		} else if twice {
			p.Add(at, "%s is listed twice: remove one", key)
		}
		change[key] = spec
	}
	cost := 0
	for n, i := range req.Intentions {
		at, found := fmt.Sprintf("intentions[%d]", n), resource.ExpressionsOf(i)
		if cost += found.Cost; cost > maxRequestCost {
			return nil, apierr.Invalid("request", requestTooCostly(maxRequestCost))
		}
		if raw, _ := json.Marshal(i); len(raw) > maxBody { // as in an apply; Validate reports encoding errors
			p.Add(at, "too large: %d bytes (maximum %d)", len(raw), maxBody)
		} else if found.OverLimit != nil && !found.AllIn(a.storedIntention(i)) {
			p.Under(at, found.OverLimit)
		} else if err := i.Validate(); err != nil {
			p.Under(at, err)
		} else {
			add(at, i.Source, i.Destination, &i)
		}
	}
	for n, name := range req.Delete {
		add(fmt.Sprintf("delete[%d]", n), name.Source, name.Destination, nil)
	}
	if err := p.Err(); err != nil {
		return nil, apierr.Invalid("plan", err)
	}
	return change, nil
}

package api

import (
	"encoding/json/v2"
	"fmt"
	"net/http"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/apierr"
	"github.com/meshd/meshd/server/internal/resource"
	"github.com/meshd/meshd/server/state"
)

// refOf returns the resource that a URL names, using its kind's pattern.
func refOf(req *http.Request, kind client.Kind) client.Ref {
	ref := client.Ref{Kind: kind}
	for _, part := range kind.Parts() {
		ref.Parts = append(ref.Parts, req.PathValue(part))
	}
	if td := req.URL.Query().Get("trust_domain"); td != "" && kind == client.KindIntention {
		ref.Parts = append(ref.Parts, td)
	}
	return ref
}

// one returns the authorization object for a single resource's URL.
func one(k resource.Collection) func(*http.Request) acl.Request {
	return func(req *http.Request) acl.Request {
		what, err := k.ScopeOf(refOf(req, k.Kind()))
		if err != nil {
			return acl.Request{} // authorize for the whole kind; the handler reports the error
		}
		return what
	}
}

func (a *API) get(c *call) (any, error) {
	s, err := a.fresh(c)
	if err != nil {
		return nil, err
	}
	item, err := c.item(s)
	if err != nil {
		return nil, err
	}
	c.out.Header().Set("ETag", entityTag(item.Revision))
	return item, nil
}

// item returns the resource named in the URL, which must exist.
func (c *call) item(s *state.Snapshot) (*client.Item, error) {
	ref := refOf(c.Request, c.kind.Kind())
	item, err := c.kind.Get(s, ref)
	if err == nil && item == nil {
		err = resource.Missing(c.caller(), c.kind, s, ref)
	}
	return item, err
}

func (a *API) put(c *call) (any, error) {
	raw, err := readBody(c)
	if err != nil {
		return nil, err
	}
	r, err := c.kind.Decode(raw)
	if err != nil {
		return nil, err
	}
	if got, want := r.Ref().Path(), refOf(c.Request, c.kind.Kind()).Path(); got != want {
		return nil, &client.Error{Code: client.CodeInvalid, Message: fmt.Sprintf("the request body specifies %s, but the URL specifies %s", got, want), Next: "use the same name in both"}
	}
	demand, err := preconditionOf(c)
	if err != nil {
		return nil, err
	}
	out, err := a.transact(c, "", false, func(t *resource.Transaction) error { return t.Put(r, demand) })
	return c.tagged(out), err
}

// tagged sets the ETag of a write to one resource, and returns the result.
func (c *call) tagged(out client.Result) client.Result {
	if !out.DryRun && len(out.Changes) == 1 {
		c.out.Header().Set("ETag", entityTag(out.Changes[0].Revision))
	}
	return out
}

func (a *API) delete(c *call) (any, error) {
	demand, err := preconditionOf(c)
	if err != nil {
		return nil, err
	}
	if _, err := a.cfg.State.Fresh(c.Context()); err != nil { // the commit doesn't check dependent records, such as a node's join tokens
		return nil, err
	}
	ref := refOf(c.Request, c.kind.Kind())
	return a.transact(c, "", false, func(t *resource.Transaction) error {
		return t.Delete(c.kind, ref, demand)
	})
}

// apply writes a list of resources atomically.
func (a *API) apply(c *call) (any, error) {
	req, err := verbatimBody[client.ApplyRequest](c, "apply request")
	if err != nil {
		return nil, err
	}
	resources, err := a.decodeApply(c, acl.Write, req)
	if err != nil {
		return nil, err
	}
	// The transaction doesn't check unchanged resources, so the state must be fresh.
	if _, err := a.cfg.State.Fresh(c.Context()); err != nil {
		return nil, err
	}

	now := a.cfg.Now().UTC()
	write := func(t *resource.Transaction) error { return t.Apply(req, resources, now) }
	if req.Set != "" {
		return a.transact(c, resource.NoteApplySet+req.Set, req.DryRun, write)
	}

	out, err := a.transact(c, "", req.DryRun, write)
	return c.tagged(out), err
}

// verbatimBody is like body, but preserves the bytes of each spec in the request.
func verbatimBody[T any](c *call, what string) (req T, err error) {
	raw, err := readBody(c)
	if err != nil {
		return req, err
	}
	if err := json.Unmarshal(raw, &req, json.RejectUnknownMembers(true)); err != nil {
		return req, apierr.Invalid(what, &catalog.FieldError{Problem: err.Error()})
	}
	return req, nil
}

// decodeApply returns a request's resources in the order of writing. Each is authorized individually, so that a denial can name it.
func (a *API) decodeApply(c *call, verb acl.Verb, req client.ApplyRequest) ([]resource.Resource, error) {
	resources := make([]resource.Resource, 0, len(req.Resources))
	seen, cost := map[string]bool{}, 0
	var problems catalog.Problems
	for i, one := range req.Resources {
		at := fmt.Sprintf("resources[%d]", i)
		k := a.collection(one.Kind)
		if k == nil {
			problems.Add(at+".kind", "unknown kind %q", one.Kind)
			continue
		}
		if cost += k.Measure(one.Spec).Cost; cost > maxRequestCost {
			return nil, apierr.Invalid("apply request", requestTooCostly(maxRequestCost))
		}
		r, err := k.Decode(one.Spec)
		if err != nil {
			problems.Under(at, flatten(err))
			continue
		}
		if seen[r.Ref().Path()] {
			problems.Add(at, "duplicates an earlier %s: remove one", one.Kind)
		}
		seen[r.Ref().Path()] = true
		if err := c.authorize(verb, resource.ACLResource(one.Kind), r.Scope()); err != nil {
			return nil, err
		}
		resources = append(resources, r)
	}
	checkSet(req, &problems)
	if err := problems.Err(); err != nil {
		return nil, apierr.Invalid("apply request", err)
	}
	if req.Set != "" {
		if err := c.authorize(verb, acl.Set, resource.NamedScope(req.Set)); err != nil {
			return nil, err
		}
	}
	a.resources.SortForWrite(resources)
	return resources, nil
}

// deleteAll deletes a list of resources atomically. Each is authorized individually.
func (a *API) deleteAll(c *call) (any, error) {
	req, err := body[client.DeleteRequest](c, "delete request")
	if err != nil {
		return nil, err
	}
	if err := a.checkDelete(c, acl.Write, req); err != nil {
		return nil, err
	}
	if _, err := a.cfg.State.Fresh(c.Context()); err != nil {
		return nil, err
	}
	return a.transact(c, "", req.DryRun, func(t *resource.Transaction) error {
		return t.DeleteAll(req)
	})
}

// checkDelete validates the request and checks the caller's permission for each resource.
func (a *API) checkDelete(c *call, verb acl.Verb, req client.DeleteRequest) error {
	var problems catalog.Problems
	if len(req.Resources) == 0 {
		problems.Add("resources", "missing: specify the resources to delete")
	}
	seen := map[string]bool{}
	for i, ref := range req.Resources {
		at := fmt.Sprintf("resources[%d]", i)
		k := a.collection(ref.Kind)
		if k == nil {
			problems.Add(at+".kind", "unknown kind %q", ref.Kind)
			continue
		}
		what, err := k.ScopeOf(ref)
		if err != nil {
			problems.Under(at, flatten(err))
			continue
		}
		if seen[ref.Path()] {
			problems.Add(at, "duplicates an earlier %s: remove one", ref.Kind)
		}
		seen[ref.Path()] = true
		if err := c.authorize(verb, resource.ACLResource(ref.Kind), what); err != nil {
			return err
		}
	}
	if err := problems.Err(); err != nil {
		return apierr.Invalid("delete request", err)
	}
	return nil
}

// flatten converts the fields of an error response back to field errors.
func flatten(err error) error {
	e := apierr.From(err)
	if len(e.Fields) == 0 {
		return &catalog.FieldError{Problem: e.Message}
	}
	var p catalog.Problems
	for _, f := range e.Fields {
		p.Under(f.Field, &catalog.FieldError{Problem: f.Problem})
	}
	return p.Err()
}

// collection returns nil for an unknown kind.
func (a *API) collection(kind client.Kind) resource.Collection { return a.resources.Collection(kind) }

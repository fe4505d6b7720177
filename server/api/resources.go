package api

import (
	"fmt"
	"net/http"
	"slices"

	"github.com/go-json-experiment/json"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

// rank returns a kind's position in dependency order, with referenced kinds first, or -1 for an unknown kind.
func (a *API) rank(kind client.Kind) int {
	return slices.IndexFunc(a.kinds, func(k collection) bool { return k.kind() == kind })
}

// collection returns nil for an unknown kind.
func (a *API) collection(kind client.Kind) collection {
	if i := a.rank(kind); i >= 0 {
		return a.kinds[i]
	}
	return nil
}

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
func one(k collection) func(*http.Request) acl.Request {
	return func(req *http.Request) acl.Request {
		what, err := k.scopeOf(refOf(req, k.kind()))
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
	ref := refOf(c.Request, c.kind.kind())
	item, err := c.kind.get(s, ref)
	if err == nil && item == nil {
		err = missing(c, c.kind, s, ref)
	}
	return item, err
}

// missing returns a not-found error that suggests a similar name visible to the caller.
func missing(c *call, k collection, s *state.Snapshot, ref client.Ref) error {
	items, _, err := k.page(s, selection{may: c.reads(k)}, nil, -1)
	if err != nil {
		return err
	}
	have := make([]string, len(items))
	for i, item := range items {
		have[i] = item.Name
	}
	name := ref.Parts[len(ref.Parts)-1]
	if k.kind() == client.KindIntention || len(ref.Parts) == 2 {
		name = ref.Name()
	}
	return notFound(k.kind(), name, have)
}

func (a *API) put(c *call) (any, error) {
	raw, err := readBody(c)
	if err != nil {
		return nil, err
	}
	r, err := c.kind.decode(raw)
	if err != nil {
		return nil, err
	}
	if got, want := r.ref().Path(), refOf(c.Request, c.kind.kind()).Path(); got != want {
		return nil, &client.Error{Code: client.CodeInvalid, Message: fmt.Sprintf("the request body specifies %s, but the URL specifies %s", got, want), Next: "use the same name in both"}
	}
	demand, err := preconditionOf(c)
	if err != nil {
		return nil, err
	}
	if err := a.rejectLossyAdd(c, raw, demand); err != nil {
		return nil, err
	}
	return a.write(c, []resource{r}, demand, false)
}

// write writes resources atomically.
func (a *API) write(c *call, resources []resource, demand precondition, dry bool) (any, error) {
	out, err := a.transact(c, "", dry, func(t *transaction) error {
		for _, r := range resources {
			if err := t.put(r, demand); err != nil {
				return err
			}
		}
		return nil
	})
	if err == nil && !dry && len(out.Changes) == 1 {
		c.out.Header().Set("ETag", entityTag(out.Changes[0].Revision))
	}
	return out, err
}

func (a *API) delete(c *call) (any, error) {
	demand, err := preconditionOf(c)
	if err != nil {
		return nil, err
	}
	if _, err := a.cfg.State.Fresh(c.Context()); err != nil { // the commit doesn't check dependent records, such as a node's join tokens
		return nil, err
	}
	ref := refOf(c.Request, c.kind.kind())
	return a.transact(c, "", false, func(t *transaction) error {
		revision := client.AnyRevision
		if item, err := c.kind.get(t.tx.Snapshot(), ref); err == nil && item != nil {
			if revision, err = demand.on(item.Revision); err != nil {
				return err
			}
		}
		return t.remove(c.kind, ref, revision)
	})
}

// apply writes a list of resources atomically. Each is authorized individually after all are decoded, so that a denial can name the resource.
func (a *API) apply(c *call) (any, error) {
	raw, err := readBody(c)
	if err != nil {
		return nil, err
	}
	// Don't use decodeBody, because each spec's bytes must be preserved.
	var req client.ApplyRequest
	if err := json.Unmarshal(raw, &req, json.RejectUnknownMembers(true)); err != nil {
		return nil, invalid("apply request", &catalog.FieldError{Problem: err.Error()})
	}
	resources := make([]resource, 0, len(req.Resources))
	seen, cost := map[string]bool{}, 0
	var problems catalog.Problems
	for i, one := range req.Resources {
		at := fmt.Sprintf("resources[%d]", i)
		k := a.collection(one.Kind)
		if k == nil {
			problems.Add(at+".kind", "unknown kind %q", one.Kind)
			continue
		}
		if cost += k.measure(one.Spec).cost; cost > maxRequestCost {
			return nil, invalid("apply request", requestTooCostly(maxRequestCost))
		}
		r, err := k.decode(one.Spec)
		if err != nil {
			problems.Under(at, flatten(err))
			continue
		}
		if seen[r.ref().Path()] {
			problems.Add(at, "duplicates an earlier %s: remove one", one.Kind)
		}
		seen[r.ref().Path()] = true
		if err := c.authorize(acl.Write, resourceOf(one.Kind), r.scope()); err != nil {
			return nil, err
		}
		resources = append(resources, r)
	}
	checkSet(req, &problems)
	if err := problems.Err(); err != nil {
		return nil, invalid("apply request", err)
	}
	if req.Set != "" {
		if err := c.authorize(acl.Write, acl.Set, named(req.Set)); err != nil {
			return nil, err
		}
	}
	// The transaction doesn't check unchanged resources, so the state must be fresh.
	if _, err := a.cfg.State.Fresh(c.Context()); err != nil {
		return nil, err
	}
	slices.SortStableFunc(resources, func(x, y resource) int { return a.rank(x.ref().Kind) - a.rank(y.ref().Kind) })
	if req.Set != "" {
		return a.applySet(c, req, resources)
	}
	return a.write(c, resources, precondition{}, req.DryRun)
}

// deleteAll deletes a list of resources atomically. Each is authorized individually.
func (a *API) deleteAll(c *call) (any, error) {
	req, err := body[client.DeleteRequest](c, "delete request")
	if err != nil {
		return nil, err
	}
	if err := a.mayDelete(c, req); err != nil {
		return nil, err
	}
	if _, err := a.cfg.State.Fresh(c.Context()); err != nil {
		return nil, err
	}
	a.sortForRemoval(req.Resources)
	return a.transact(c, "", req.DryRun, func(t *transaction) error {
		t.refuseConnected = req.RefuseConnected
		for _, ref := range req.Resources {
			var err error
			if ref.Kind == client.KindSet {
				err = t.removeSet(ref.Parts[0], req.Prune)
			} else {
				err = t.remove(a.collection(ref.Kind), ref, client.AnyRevision)
			}
			if err != nil {
				return err
			}
		}
		return nil
	})
}

// sortForRemoval sorts referrers before the resources that they refer to.
func (a *API) sortForRemoval(refs []client.Ref) {
	slices.SortStableFunc(refs, func(x, y client.Ref) int { return a.rank(y.Kind) - a.rank(x.Kind) })
}

// mayDelete validates the request and checks the caller's permission for each resource.
func (a *API) mayDelete(c *call, req client.DeleteRequest) error {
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
		what, err := k.scopeOf(ref)
		if err != nil {
			problems.Under(at, flatten(err))
			continue
		}
		if seen[ref.Path()] {
			problems.Add(at, "duplicates an earlier %s: remove one", ref.Kind)
		}
		seen[ref.Path()] = true
		if err := c.authorize(acl.Write, resourceOf(ref.Kind), what); err != nil {
			return err
		}
	}
	if err := problems.Err(); err != nil {
		return invalid("delete request", err)
	}
	return nil
}

// flatten converts the fields of an error response back to field errors.
func flatten(err error) error {
	e := toError(err)
	if len(e.Fields) == 0 {
		return &catalog.FieldError{Problem: e.Message}
	}
	var p catalog.Problems
	for _, f := range e.Fields {
		p.Under(f.Field, &catalog.FieldError{Problem: f.Problem})
	}
	return p.Err()
}

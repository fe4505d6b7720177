package api

import (
	"context"
	"net/url"
	"slices"
	"strconv"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/apierr"
)

// propagation waits until the proxies have applied a position, one of them rejects it, or the timeout expires, and then reports their
// progress.
func (a *API) propagation(c *call) (any, error) {
	q := c.URL.Query()
	revision, err := strconv.ParseUint(q.Get("revision"), 10, 64)
	if err != nil {
		return nil, apierr.BadField("revision", "%q is not a valid revision", q.Get("revision"))
	}
	wait, err := time.ParseDuration(q.Get("wait"))
	if q.Get("wait") != "" && err != nil {
		return nil, apierr.BadField("wait", "invalid duration %q: expected a value such as 30s", q.Get("wait"))
	}
	services, err := namesOf(q, "service")
	if err != nil {
		return nil, err
	}
	called, err := namesOf(q, "callers_of")
	if err != nil {
		return nil, err
	}
	if len(services)+len(called) == 0 {
		return nil, apierr.BadField("service", "missing: name the services to wait for with service or callers_of")
	}
	pos := catalog.Position{Generation: q.Get("generation"), Revision: revision}
	ctx, cancel := context.WithTimeout(c.Context(), min(wait, maxWait))
	defer cancel()
	if !mayWatchPropagation(c) {
		return nil, c.authorize(acl.Read, acl.Service, acl.Request{Some: true})
	}
	for {
		concerned := services
		if len(called) > 0 {
			concerned = slices.Concat(services, a.cfg.Fleet.Callers(called))
		}
		r, changed := a.cfg.Fleet.Propagation(pos, concerned)
		if r.Done || len(r.Refused) > 0 {
			return shownPropagation(c, r), nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return shownPropagation(c, r), nil
		}
	}
}

// mayWatchPropagation reports whether the caller may wait for propagation, which requires read access to some service or intention.
func mayWatchPropagation(c *call) bool {
	anything := acl.Request{Some: true}
	return c.may(acl.Read, acl.Service, anything) || c.may(acl.Read, acl.Intention, anything)
}

// shownPropagation omits what the caller may not see. Omitted entries still count: a change is complete only when all proxies have it.
func shownPropagation(c *call, r client.Propagation) client.Propagation {
	r.Services = slices.DeleteFunc(slices.Clone(r.Services), func(one client.RolloutService) bool {
		n, err := catalog.ParseName(one.Service)
		what := acl.Request{Namespace: n.Namespace, Name: n.Name}
		return err != nil || !c.may(acl.Read, acl.Service, what) && !c.may(acl.Read, acl.Intention, what)
	})
	if len(r.Refused) > 0 && !c.may(acl.Read, acl.Operator, acl.Request{}) {
		r.Refused = []string{"a proxy rejected its configuration; operator:read is required to see which proxy, and why"}
	}
	if len(r.Mismatched) > 0 && !c.may(acl.Read, acl.Operator, acl.Request{}) {
		r.Mismatched = []string{"operator:read is required to see which proxy, and why"}
	}
	if len(r.Warnings) > 0 && !c.may(acl.Read, acl.Operator, acl.Request{}) {
		r.Warnings = []string{"the change is not confirmed on nodes that have shut down; operator:read is required to see which nodes"}
	}
	return r
}

// namesOf reads the services that a parameter names.
func namesOf(q url.Values, parameter string) ([]catalog.Name, error) {
	var names []catalog.Name
	for _, text := range q[parameter] {
		n, err := catalog.ParseName(text)
		if err != nil {
			return nil, apierr.BadField(parameter, "%v", err)
		}
		names = append(names, n)
	}
	return names, nil
}

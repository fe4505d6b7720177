package api

import (
	"cmp"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/apierr"
	"github.com/meshd/meshd/server/internal/resource"
	"github.com/meshd/meshd/server/timeline"
)

const defaultEvents = 100

func eventParameters() []parameter {
	return []parameter{
		windowStart, windowEnd,
		{"service", "Filter by source or destination: SERVICE, NAMESPACE/SERVICE or NAMESPACE/*", text},
		{"dependencies", "Also include the events of everything that the service calls, directly or through other services. " +
			"This covers calls since a day before the time range, and a new one can take a minute to count", boolean},
		{"kind", "Filter by event kind: " + strings.Join(client.TimelineKinds(), ", "), text},
		{"limit", "Maximum number of events (default 100)", integer(1, 0)},
	}
}

// window parses a route's flow.Window parameters, which are all of its parameters except those listed in own.
func (a *API) window(c *call, all []parameter, own ...string) (flow.Window, error) {
	shared := url.Values{}
	for name, values := range c.URL.Query() {
		if !slices.ContainsFunc(all, func(p parameter) bool { return p.name == name }) {
			return flow.Window{}, apierr.BadField(name, "unknown parameter")
		}
		if !slices.Contains(own, name) {
			shared[name] = values
		}
	}
	w, err := flow.ParseWindow(shared, a.cfg.Now())
	return w, memoryError(err)
}

func (a *API) timelineEvents(c *call) (any, error) {
	w, err := a.window(c, eventParameters(), "service", "dependencies", "kind")
	if err != nil {
		return nil, err
	}
	service, err := flow.ParseServices(c.URL.Query().Get("service"))
	if err != nil {
		return nil, apierr.BadField("service", "%v", err)
	}
	kind := c.URL.Query().Get("kind")
	if kind != "" && !slices.Contains(client.TimelineKinds(), kind) {
		return nil, apierr.BadField("kind", "unknown event kind %q: must be one of %s", kind, strings.Join(client.TimelineKinds(), ", "))
	}
	withDependencies, err := boolParameter(c.URL.Query(), "dependencies")
	if err != nil {
		return nil, err
	}
	var chain callChain
	if withDependencies && !service.IsZero() {
		chain = a.callChain(c, service, w.Since)
	}
	if kind == "" || kind == client.TimelineEjection || kind == client.TimelineCut {
		a.cfg.Flows.Ejections(c.Context())
	}
	return a.cfg.Timeline.List(cmp.Or(w.Limit, defaultEvents), func(e *client.TimelineEvent) bool {
		return (kind == "" || e.Kind == kind) && !e.Time.Before(w.Since) && (w.Until.IsZero() || !e.Time.After(w.Until)) &&
			(service.IsZero() || overlaps(service, e.Service) || overlaps(service, e.Source) || chain.concerns(e)) && c.seesEvent(e)
	}), nil
}

// A callChain is the set of services that a service depends on.
type callChain map[catalog.Name]bool

// callChain returns the dependencies of a service, as far as the caller may see them.
func (a *API) callChain(c *call, service catalog.Name, since time.Time) callChain {
	selected := func(name catalog.Name) bool { return overlaps(service, name.String()) }

	// A change can stop the calls further down the chain, so they may be older than the time range.
	since = cmp.Or(since, a.cfg.Now().Add(-timeline.Kept)).Add(-flow.CountsKept)

	return a.cfg.Flows.Dependencies(a.flowReader(c, flow.Window{}), a.cfg.State.Snapshot(), selected, since)
}

// concerns reports whether an event is about a service in the chain. An event about one of its callers counts only if that caller is in
// the chain too.
func (chain callChain) concerns(e *client.TimelineEvent) bool {
	return chain.has(e.Service) && (e.Source == "" || chain.has(e.Source))
}

// has reports whether an event's source or destination covers a service in the chain.
func (chain callChain) has(side string) bool {
	if !strings.Contains(side, "*") {
		namespace, name, _ := strings.Cut(side, "/")
		return chain[catalog.Name{Namespace: namespace, Name: name}]
	}

	for service := range chain {
		if overlaps(service, side) {
			return true
		}
	}

	return false
}

// overlaps reports whether a pattern and an event's source or destination have a service in common.
func overlaps(pattern catalog.Name, side string) bool {
	namespace, name, _ := strings.Cut(side, "/")
	return namespace == "*" || namespace == pattern.Namespace && (name == "*" || pattern.Name == "*" || name == pattern.Name)
}

func (c *call) seesEvent(e *client.TimelineEvent) bool {
	what := resource.NamedScope(e.Name)
	if e.Service != "" {
		what.Namespace, what.Name, _ = strings.Cut(e.Service, "/")
	}
	switch {
	case e.Resource != "":
		what.SourceNamespace, what.Source, _ = strings.Cut(e.Source, "/")
		return c.may(acl.Read, resource.ACLResource(e.Resource), what)
	case e.Kind == client.TimelineCut && e.Source != "":
		namespace, name, _ := strings.Cut(e.Source, "/")
		return c.may(acl.Read, acl.Service, what) || c.may(acl.Read, acl.Service, acl.Request{Namespace: namespace, Name: name})
	case e.Service != "":
		return c.may(acl.Read, acl.Service, what)
	case e.Node != "":
		return c.may(acl.Read, acl.Node, resource.NamedScope(e.Node))
	default:
		return c.may(acl.Read, acl.Operator, acl.Request{})
	}
}

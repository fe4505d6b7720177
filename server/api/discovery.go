package api

import (
	"slices"
	"strconv"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/fair"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/explain"
	"github.com/meshd/meshd/server/internal/apierr"
	"github.com/meshd/meshd/server/internal/discovery"
	"github.com/meshd/meshd/server/internal/resource"
)

// maxDiscoveries limits the concurrent requests that hold the reports of all hosts in memory.
const maxDiscoveries = 4

// discoverer serves the traffic that hosts observe outside the mesh.
type discoverer struct{ api *API }

func discoveryParameters() []parameter {
	return []parameter{
		{"service", "Include only calls from or to SERVICE, NAMESPACE/SERVICE or NAMESPACE/*", text},
		{"opted_in", "Query only the hosts that have turned discovery on", boolean},
	}
}

func (d discoverer) serve(c *call) (any, error) {
	var query discovery.Query
	reader := discoveryReader(c)

	for name, values := range c.URL.Query() {
		var err error

		switch {
		case len(values) != 1:
			return nil, apierr.BadField(name, "is specified %d times", len(values))
		case name == "service":
			reader.Filter, err = flow.ParseServices(values[0])
		case name == "opted_in":
			query.OptedIn, err = strconv.ParseBool(values[0])
		default:
			return nil, apierr.BadField(name, "unknown parameter")
		}

		if err != nil {
			return nil, apierr.BadField(name, "%v", err)
		}
	}

	return d.view(c, query, reader)
}

// view queries the hosts, and returns what the reader may see of their reports.
func (d discoverer) view(c *call, query discovery.Query, reader discovery.Reader) (client.Discovery, error) {
	leave, err := d.api.discoveries.Enter(c.Context(), fair.OwnerOf(c.Context()).Group)
	if err != nil {
		return client.Discovery{}, memoryError(err)
	}
	defer leave()

	input, err := d.fetch(c, query)
	if err != nil {
		return client.Discovery{}, memoryError(err)
	}
	if len(input.Responses) > 0 || !query.OptedIn {
		input.Meshed = d.meshedPairs(input.Now)
	}

	return discovery.Build(input).View(reader), nil
}

func discoveryReader(c *call) discovery.Reader {
	return discovery.Reader{
		Node:    memoized(c.seesNode),
		Service: memoized(func(name catalog.Name) bool { return c.may(acl.Read, acl.Service, resource.ServiceScope(name)) }),
	}
}

func memoized[K comparable, V any](compute func(K) V) func(K) V {
	results := map[K]V{}

	return func(key K) V {
		if _, ok := results[key]; !ok {
			results[key] = compute(key)
		}
		return results[key]
	}
}

// fetch queries the hosts. Like the traffic history, it works without a leader.
func (d discoverer) fetch(c *call, query discovery.Query) (discovery.Input, error) {
	cfg := &d.api.cfg
	input := discovery.Input{TrustDomain: cfg.Info.TrustDomain, Now: cfg.Now(), Query: query, WrittenAt: memoized(d.writtenAt)}

	var err error
	if cfg.Discover != nil {
		input.Responses, err = cfg.Discover(c.Context(), query)
	}
	input.State = cfg.State.Snapshot()

	return input, err
}

func (d discoverer) writtenAt(revision uint64) time.Time {
	found := d.api.cfg.Timeline.List(1, func(event *client.TimelineEvent) bool { return event.Revision == revision })
	if len(found.Events) == 0 {
		return time.Time{}
	}
	return found.Events[0].Time
}

func (d discoverer) meshedPairs(now time.Time) []discovery.Pair {
	var pairs []discovery.Pair
	for _, allowed := range d.api.cfg.Flows.AllowedPairs(now.Add(-discovery.Window)) {
		source, destination := d.api.serviceOf(allowed.Source), d.api.serviceOf(allowed.Destination)
		pairs = append(pairs, discovery.Pair{
			Source:      catalog.Name{Namespace: source.Namespace, Name: source.Name},
			Destination: catalog.Name{Namespace: destination.Namespace, Name: destination.Name},
		})
	}
	return pairs
}

// addToExplanation adds the direct calls between a question's two services, if the caller may read either of them.
func (d discoverer) addToExplanation(c *call, q *explain.Question, e *client.Explanation) {
	services, reader := q.Services(), discoveryReader(c)
	if len(services) != 2 || !slices.ContainsFunc(services, reader.Service) {
		return
	}

	query := discovery.Query{OptedIn: true}
	for _, service := range services {
		for key := range q.State.InstancesOf(service) {
			query.Nodes = append(query.Nodes, key.Node)
		}
	}
	if len(query.Nodes) == 0 {
		return
	}

	input, err := d.fetch(c, query)
	if err != nil {
		e.Facts = append(e.Facts, client.Fact{Mark: client.FactWarn, Text: "calls outside the mesh are unknown: " + err.Error()})
		return
	}

	graph := discovery.Build(input)
	e.Facts = append(graph.Explain(discovery.Pair{Source: services[1], Destination: services[0]}, q.Port, e.Access, reader), e.Facts...)
}

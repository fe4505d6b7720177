package main

import (
	"context"
	"fmt"
	"net/http"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/tests/bench/load"
)

// routedName is mesh-proxy with a policy and a route for every service.
const routedName = "routed"

// rewrittenPath exists only by a rule.
const rewrittenPath = "/old"

// addRoutes gives each cluster of a plan a service policy (two subsets, timeouts, three attempts on 5xx) and a five-rule route.
// Requests skip the path, header, query and regular expression rules, and match an 80/20 split. No baggage is added.
func addRoutes(plan *proxy.Config) {
	to := func(subset string, weight int) traffic.Destination {
		return traffic.Destination{Backend: traffic.Backend{Subset: subset}, Weight: &weight}
	}
	canary := []traffic.Destination{to("v2", 1)}
	for i := range plan.Clusters {
		cl := &plan.Clusters[i]
		for j := range cl.Endpoints {
			cl.Endpoints[j].Subsets = "v1"
		}
		cl.Endpoints[0].Subsets = "v2"
		cl.Traffic = traffic.Plan{
			Source: catalog.Name{Namespace: web().Namespace, Name: web().Name},
			Settings: traffic.Settings{
				Subsets:  map[string]map[string]string{"v1": {"version": "1"}, "v2": {"version": "2"}},
				Timeouts: traffic.Timeouts{Request: new(catalog.Duration(30 * time.Second)), PerTry: new(catalog.Duration(10 * time.Second))},
				Retry:    traffic.Retry{Attempts: 3, On: []string{"5xx"}},
			},
			Rules: []traffic.Rule{
				{Match: traffic.Match{Path: rewrittenPath}, Rewrite: &traffic.Rewrite{Path: load.EchoPath}},
				{Match: traffic.Match{Headers: []intentions.HeaderMatch{{Name: "x-canary", Exact: "1"}}}, To: canary},
				{Match: traffic.Match{Query: []intentions.HeaderMatch{{Name: "version", Exact: "2"}}}, To: canary},
				{Match: traffic.Match{PathRegex: "/" + cl.Service.Name + "/[0-9]+/orders"}, To: canary},
				{To: []traffic.Destination{to("v1", 80), to("v2", 20)}},
			},
		}
	}
}

// checkRoutes proves that the rules are in force.
func checkRoutes(ctx context.Context, get func(context.Context, string) (int, string, error), url string) error {
	if status, body, err := get(ctx, url+rewrittenPath); err != nil || status != http.StatusOK || !carriesCaller(body) {
		return fmt.Errorf("%s should be rewritten: status %d, %s, error %w", rewrittenPath, status, body, err)
	}
	return nil
}

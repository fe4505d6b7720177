package api

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/internal/observation"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/explain"
	"github.com/meshd/meshd/server/flowhistory"
	"github.com/meshd/meshd/server/internal/discovery"
)

// activityTimeout limits the wait for recent calls and alerts. It exceeds the hosts' timeouts, so that one silent host doesn't hide the rest.
const activityTimeout = 4 * time.Second

var (
	errCallsHidden = errors.New("your token does not have permission to read either service")
	errAlertsLate  = errors.New("the server did not evaluate them in time")
)

// observeActivity concurrently collects the recent calls, failures and alerts that the caller may see.
func observeActivity(a *API, c *call, source spiffe.ID, scope explain.Scope) explain.Observations {
	ctx, cancel := context.WithTimeout(c.Context(), activityTimeout)
	defer cancel()

	mayAny := func(verb acl.Verb, services ...spiffe.ID) bool {
		return slices.ContainsFunc(services, func(id spiffe.ID) bool { return c.may(verb, acl.Service, a.serviceOf(id)) })
	}

	var (
		seen    explain.Observations
		queries sync.WaitGroup
	)

	// A reader of only some of a route's targets would get a verdict on a part of the calls.
	hidden := slices.ContainsFunc(scope.Destinations, func(destination spiffe.ID) bool { return !mayAny(acl.Read, source, destination) })
	if hidden {
		seen.CallsErr = errCallsHidden
	} else {
		reader := a.flowReader(c, flow.Window{By: flow.ByEdge}) // only totals leave the server
		queries.Go(func() { seen.Calls, seen.History, seen.CallsErr = recentCalls(ctx, a.cfg.Flows, reader, scope) })
	}

	if mayAny(acl.Read, source) {
		queries.Go(func() { seen.Upstreams = findUpstreams(ctx, a, scope) })
	}

	if mayAny(acl.Tap, scope.Destinations...) {
		queries.Go(func() {
			// If this fails, the counts still show the type of the main failure.
			_ = a.cfg.Ask(ctx, scope.FailuresQuery(), func(answer flow.Answer) error {
				seen.Failures = a.shown(c, answer).Records
				return nil
			})
		})
	}

	// A scan is shared between requests, so it can outlast ctx. It has a timeout of its own.
	scanned := make(chan []client.Alert, 1)
	go func() { scanned <- a.cfg.Alerts.Alerts(ctx) }()

	select {
	case active := <-scanned:
		seen.Alerts, _ = visibleAlerts(a, c, active)
	case <-ctx.Done():
		seen.AlertsErr = errAlertsLate
	}

	queries.Wait()

	return seen
}

// recentCalls returns the calls in a scope, and their time series if they have paused.
func recentCalls(
	ctx context.Context, flows *flowhistory.Memory, reader flowhistory.Reader, scope explain.Scope,
) (calls flow.Report, history []flow.Flow, err error) {
	calls, err = flows.ReportTo(ctx, reader, scope.CallsQuery())
	if err != nil || len(calls.Silent) > 0 { // there is no time to wait for a silent host twice
		return calls, nil, err
	}

	for _, window := range scope.HistoryQueries(calls) {
		series, err := flows.ReportTo(ctx, reader, window)
		if err != nil {
			return calls, nil, err
		}

		history = append(history, series.Flows...)
	}

	return calls, history, nil
}

// findUpstreams asks the source's hosts whether it can call the destination. Upstreams are defined only on the hosts.
func findUpstreams(ctx context.Context, a *API, scope explain.Scope) map[string][]observation.UpstreamResult {
	test, nodes := scope.UpstreamTest()
	if len(nodes) == 0 || a.cfg.Discover == nil {
		return nil
	}

	query := discovery.Query{Nodes: nodes, Test: &observation.PathTest{Service: test.Destination, Upstream: &test}}

	// After an error, the missing responses count as unknown.
	responses, _ := a.cfg.Discover(ctx, query)

	byNode := map[string][]observation.UpstreamResult{}
	for _, node := range nodes {
		byNode[node] = responses[node].Report.Upstreams
	}

	return byNode
}

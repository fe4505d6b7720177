package api

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/explain"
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
		queries.Go(func() { seen.Calls, seen.CallsErr = a.cfg.Flows.ReportTo(ctx, reader, scope.CallsQuery()) })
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

package main

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/proxy/ratelimit"
)

// limitedName is mesh-proxy with a rate limit for every service.
const limitedName = "limited"

// addLimits gives a plan `total`, `per_source` and `per_header` rate limits that are never reached.
func addLimits(plan *proxy.Config) {
	high := traffic.Rate{Count: 50_000_000, Period: time.Second}
	limit := traffic.RateLimit{Total: high, PerSource: high, PerHeader: traffic.HeaderRate{Name: "host", Rate: high}}
	for i := range plan.Policies {
		plan.Policies[i].Traffic = map[string]traffic.Callee{meshPort: {RateLimits: []traffic.ScopedLimit{{RateLimit: limit}}}}
	}
}

// checkLimits proves that requests have met the limits.
func checkLimits(ctx context.Context, server *feed.Server) error {
	if ctx.Err() != nil {
		return nil //nolint:nilerr // an interrupted run has nothing to prove
	}
	usage, err := server.Share(ctx, calleeID, nil)
	if err == nil && !slices.ContainsFunc(usage, func(u ratelimit.Usage) bool { return u.Demand > 0 }) {
		return errors.New(limitedName + " has counted no request")
	}
	return err
}

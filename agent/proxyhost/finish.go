package proxyhost

import (
	"cmp"
	"maps"
	"reflect"

	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/internal/listdiff"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/feed"
)

// finished is a plan that was adapted to the host's proxy, with what it was made from.
type finished struct {
	built proxy.Config
	ready map[string]bool

	config          proxy.Config
	oversized, gaps []plan.Problem
	// invalid is why config must not be used.
	invalid string
}

// finish adapts a built plan to the host's proxy. It repeats only the steps whose inputs differ from the previous plan's.
func (p *planner) finish(built proxy.Config) finished {
	before := p.finished
	sameReady := maps.Equal(p.ready, before.ready)

	if sameReady && sameContent(built, before.built) {
		before.config.Position = built.Position
		return before
	}

	next := finished{built: built, ready: p.ready, config: built}

	if listdiff.Identical(built.Policies, before.built.Policies) {
		next.config.Policies, next.oversized = before.config.Policies, before.oversized
	} else {
		next.oversized = p.fitter.Fit(&next.config, p.inputs.View, feed.MaxPart)
	}

	next.gaps = p.m.envoyGaps(next.config)

	if sameReady && listdiff.Identical(built.Inbounds, before.built.Inbounds) {
		next.config.Inbounds = before.config.Inbounds
	} else {
		plan.AddReadiness(&next.config, p.m.cfg.Node, p.ready)
	}

	// The feed validates every plan, but only after its sockets were opened and the previous plan's were closed.
	if !sameSockets(built.Listeners, p.config.Listeners) {
		if err := feed.ValidateAfter(*cmp.Or(p.fed, &proxy.Config{}), next.config); err != nil {
			next.invalid = err.Error()
		}
	}

	return next
}

// sameContent reports whether two plans are known to differ only in their positions. It never compares long lists element by element.
func sameContent(a, b proxy.Config) bool {
	a.Position = b.Position

	return listdiff.Identical(a.Clusters, b.Clusters) && listdiff.Identical(a.Policies, b.Policies) &&
		listdiff.Identical(a.Listeners, b.Listeners) && listdiff.Identical(a.Inbounds, b.Inbounds) && reflect.DeepEqual(a, b)
}

// sameSockets reports whether two lists of listeners differ at most in their destinations.
func sameSockets(a, b []proxy.Listener) bool {
	for old, l := range listdiff.Sorted(a, b, compareListeners) {
		if old == nil || l == nil {
			return false
		}

		rerouted := *old
		rerouted.Destinations = l.Destinations

		if !reflect.DeepEqual(&rerouted, l) {
			return false
		}
	}

	return true
}

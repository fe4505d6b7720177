package agent

import (
	"context"
	"maps"
	"reflect"
	"slices"

	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/registry"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
)

// fallbackSpecs holds the specs of the local services that a server before 0.3.0 has rejected, as it does after a downgrade during a port
// change. A spec is zero until its plan.FallbackTopic arrives.
type fallbackSpecs map[catalog.Name]catalog.Service

func findFallbackSpecs(h *host) fallbackSpecs {
	seen := h.view.Snapshot()
	refusals := h.syncer.Status().Refusals
	specs := fallbackSpecs{}

	for _, d := range h.services.Snapshot().Definitions {
		name := d.Ref()
		if !plan.NeedsFallback(name, seen) {
			continue
		}

		// The fallback ends the rejection, so it must stay in use without one.
		rejected := slices.ContainsFunc(refusals, func(r registry.Refusal) bool { return r.Service == name.String() })
		if rejected || seen.Has(plan.FallbackTopic(name)) {
			specs[name] = plan.Declared(name, seen)
		}
	}
	return specs
}

func (specs fallbackSpecs) topics() []view.Topic {
	var topics []view.Topic
	for _, name := range slices.SortedFunc(maps.Keys(specs), catalog.Name.Compare) {
		topics = append(topics, plan.FallbackTopic(name))
	}
	return topics
}

// watchFallbackSpecs returns a function that has the services registered again if their fallbackSpecs have changed.
func watchFallbackSpecs(h *host) func(context.Context) {
	known := fallbackSpecs{}

	return func(context.Context) {
		current := findFallbackSpecs(h)
		if !reflect.DeepEqual(current, known) {
			known = current
			h.reregister.Announce()
		}
	}
}

package agent

import (
	"context"
	"encoding/json"
	"maps"
	"strings"

	"github.com/meshd/meshd/agent/view"
)

// exclusions returns the instances that the servers have excluded from the mesh, by source.Key. Each value is the namespace that owns
// the instance's service.
func exclusions(seen *view.Snapshot) map[string]string {
	owners := map[string]string{}

	for item, value := range seen.Unsorted(view.Node()) {
		if key, ok := strings.CutPrefix(item, "excluded/"); ok {
			var owner struct {
				Namespace string `json:"namespace"`
			}

			_ = json.Unmarshal(value, &owner) // the instance is excluded either way
			owners[key] = owner.Namespace
		}
	}

	return owners
}

// watchExclusions returns a function that applies changes to the exclusions. An instance whose exclusion has ended must be registered
// again, because the servers stored it without ports.
func watchExclusions(h *host) func(context.Context) {
	var known map[string]string

	return func(context.Context) {
		current := exclusions(h.view.Snapshot())
		if !maps.Equal(current, known) {
			known = current
			h.services.Refresh()
			h.syncer.Retry()
		}
	}
}

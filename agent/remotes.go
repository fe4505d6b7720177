package agent

import (
	"context"
	"slices"

	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/view"
)

// remoteTopics returns the upstreams that the service policies of local services name.
func (h *host) remoteTopics() []view.Topic {
	return plan.RemoteTopics(h.services.Definitions(), h.view.Snapshot())
}

// watchRemotes returns a function that announces when remoteTopics has changed.
func (h *host) watchRemotes() func(context.Context) {
	var known []view.Topic
	return func(context.Context) {
		if now := h.remoteTopics(); !slices.Equal(now, known) {
			known = now
			h.remotesChanged.Announce()
		}
	}
}

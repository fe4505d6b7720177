package agent

import (
	"context"
	"slices"
	"time"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/internal/retry"
)

// previewWithDenials previews capture, and marks the open connections whose callers the intentions would deny.
func previewWithDenials(ctx context.Context, h *host) (capture.Plan, error) {
	defer h.topics.previewListing()()

	preview, err := previewCapture(ctx, h.previewInputs(), h.capture.Rules())
	if err != nil {
		return preview, err
	}

	destinationsAt, adopted := destinationLookup(h), h.stages.PreviewState()

	var topics []view.Topic

	for _, flow := range preview.Flows {
		if flow.Caller.IsZero() {
			continue
		}

		for _, destination := range destinationsAt(flow.To) {
			topics = append(topics, view.Upstream(flow.Caller, destination.Service))
		}
		if len(adopted.Candidates(flow.To)) > 0 {
			topics = append(topics, view.Matched(flow.Caller))
		}
	}

	if len(topics) == 0 {
		return preview, nil
	}

	defer h.topics.borrow(topics)()
	seen := awaitTopics(ctx, h.view, topics)

	// At the routed stage, the intentions also decide which callers are redirected.
	preview, err = previewCapture(ctx, h.previewInputs(), h.capture.Rules())

	for i, flow := range preview.Flows {
		destinations := destinationsAt(flow.To)
		if flow.Caller.IsZero() || flow.Effect == "" || flow.Cut || len(destinations) == 0 {
			continue
		}

		if !mayCallAny(seen, flow.Caller, destinations) {
			preview.Flows[i].Cut = true
			preview.Flows[i].Effect += ", and denied: intentions do not allow it to call " + destinations[0].Service.Short()
		}
	}

	return preview, err
}

// awaitTopics returns a snapshot in which the topics are current, or the latest one if the servers don't send them in time.
// It polls, because a topic that an earlier preview borrowed can become current again without any change.
func awaitTopics(ctx context.Context, v *view.View, topics []view.Topic) *view.Snapshot {
	const pollInterval = 20 * time.Millisecond

	ctx, cancel := context.WithTimeout(ctx, captureWait)
	defer cancel()

	for !v.Live(topics) && v.Status().Server != "" {
		if !retry.Sleep(ctx, pollInterval) {
			break
		}
	}

	return v.Snapshot()
}

// borrow subscribes to topics until release is called.
func (s *subscriptions) borrow(topics []view.Topic) (release func()) {
	s.borrowed.Store(&topics, nil)
	s.changed.Announce()

	return func() {
		s.borrowed.Delete(&topics)
		s.changed.Announce()
	}
}

// withBorrowed adds the borrowed topics that the list lacks.
func (s *subscriptions) withBorrowed(all []view.Topic) []view.Topic {
	for key := range s.borrowed.Range {
		topics, _ := key.(*[]view.Topic)

		for _, topic := range *topics {
			if !slices.Contains(all, topic) {
				all = append(all, topic)
			}
		}
	}

	return all
}

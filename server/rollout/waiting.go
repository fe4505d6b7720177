package rollout

import (
	"fmt"

	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
)

// maxExtension limits how long overdue requests can extend a step. It is long enough for them to become a confirmed stall.
const maxExtension = flow.StuckAfter

// canaryStalled reports whether the new version has stalled and the old one isn't known to have. If both have, the cause is probably a
// shared dependency.
func (w Window) canaryStalled() bool {
	return w.NewWaiting.Stalled() && !w.OldWaiting.Stalled()
}

// canaryMayStall reports whether the new version has requests that could still add up to a stall, and the old one shows none.
// That takes a minute, in which short steps would otherwise promote it.
func (w Window) canaryMayStall() bool {
	return undecided(w.NewWaiting) && !undecided(w.OldWaiting) && !w.OldWaiting.Stalled()
}

// undecided ignores requests that are already stuck, so that a single lost request can't extend every step.
func undecided(w flow.Waiting) bool { return w.Overdue > w.Stuck }

// withWaiting lowers a guard's verdict if the new version has overdue requests, which its statistics don't include yet.
func (w Window) withWaiting(v traffic.Verdict) traffic.Verdict {
	if w.NewWaiting.Overdue == 0 {
		return v
	}

	v.Text += "; " + describeWaiting(w.NewWaiting)

	if w.NewWaiting.Stalled() {
		v.Verdict = client.VerdictBad
	} else if v.Verdict == client.VerdictGood {
		v.Verdict = client.VerdictNoEvidence
	}

	return v
}

// stalledReason explains a hold. At 100%, the old version's lack of stalled requests says nothing about the cause.
func (m *Machine) stalledReason(waiting flow.Waiting) string {
	if m.Percent == 100 {
		return "the service has stalled: " + describeWaiting(waiting) + "; the old version gets no calls to compare with"
	}

	return "the new version has stalled: " + describeWaiting(waiting)
}

func describeWaiting(w flow.Waiting) string {
	if w.Count == 1 {
		return fmt.Sprintf("1 request has waited %s for a response", w.Oldest())
	}

	return fmt.Sprintf("%d requests have waited up to %s for a response", w.Count, w.Oldest())
}

package flow

import (
	"cmp"
	"slices"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
)

const (
	// MinWait is how long a request must have waited to be reported. Any busy service has younger ones.
	MinWait = time.Second
	// OverdueAfter is the wait for Waiting.Overdue.
	OverdueAfter = 5 * time.Second
	// StuckAfter is the wait for Waiting.Stuck.
	StuckAfter = time.Minute

	// maxWaitingGroups limits the groups that a host reports.
	maxWaitingGroups = 256
	// minStuck is the number of stuck requests that makes a stall.
	minStuck = 3
)

// Waiting describes the fully sent HTTP and gRPC requests that are waiting for their response headers right now.
type Waiting struct {
	// Count includes long polls, so it doesn't indicate a problem by itself.
	Count uint64 `json:"count"`
	// OldestMS is the longest wait, in milliseconds.
	OldestMS float64 `json:"oldest_ms"`
	// Overdue counts the requests that have waited for OverdueAfter at a previously fast endpoint, which responded to none meanwhile.
	// Stuck counts the ones for which that has lasted for StuckAfter.
	Overdue uint64 `json:"overdue,omitempty"`
	Stuck   uint64 `json:"stuck,omitempty"`
}

// WaitingRequest classifies one request. silence is the time since its instance last responded to a request for the same endpoint,
// and wasFast is whether that endpoint is known to respond quickly.
func WaitingRequest(waited, silence time.Duration, wasFast bool) Waiting {
	w := Waiting{Count: 1, OldestMS: float64(waited.Milliseconds())}
	if !wasFast {
		return w
	}

	withoutProgress := min(waited, silence)
	if withoutProgress >= OverdueAfter {
		w.Overdue = 1
	}
	if withoutProgress >= StuckAfter {
		w.Stuck = 1
	}

	return w
}

// Add adds other requests to w.
func (w *Waiting) Add(o Waiting) {
	w.Count += o.Count
	w.OldestMS = max(w.OldestMS, o.OldestMS)
	w.Overdue += o.Overdue
	w.Stuck += o.Stuck
}

// Oldest returns the longest wait, in whole seconds.
func (w Waiting) Oldest() time.Duration { return time.Duration(w.OldestMS/1000) * time.Second }

// Stalled reports whether several requests have waited a minute at previously fast endpoints that responded to none meanwhile.
func (w Waiting) Stalled() bool { return w.Stuck >= minStuck }

// WaitingGroup holds one caller's waiting requests for one endpoint of one instance, as one proxy sees them.
type WaitingGroup struct {
	Direction Direction `json:"direction"`
	Call
	Node     string `json:"node,omitempty"`
	Instance string `json:"instance,omitempty"`
	Waiting
	// Known counts the requests for endpoints that the proxy has seen enough of to tell whether they are fast.
	Known uint64 `json:"known,omitempty"`
}

// Own returns the source or the destination, whichever one's proxy reported the group.
func (g *WaitingGroup) Own() spiffe.ID { return own(g.Direction, g.Source, g.Destination) }

// LimitWaiting sorts groups in place, and returns at most maxWaitingGroups of them. Long polls are dropped first.
func LimitWaiting(groups []WaitingGroup) []WaitingGroup {
	slices.SortFunc(groups, func(a, b WaitingGroup) int {
		return cmp.Or(cmp.Compare(b.Stuck, a.Stuck), cmp.Compare(b.Overdue, a.Overdue), cmp.Compare(b.Count, a.Count))
	})

	return groups[:min(len(groups), maxWaitingGroups)]
}

// MergeWaiting takes the groups of both callers' and destinations' proxies, and returns groups that count each request once.
func MergeWaiting(groups []WaitingGroup) []WaitingGroup {
	type side struct {
		pair
		direction Direction
	}

	totals := map[side]WaitingGroup{}
	for _, group := range groups {
		key := side{pair{group.Source, group.Destination}, group.Direction}
		total := totals[key]
		total.Add(group.Waiting)
		total.Known += group.Known
		totals[key] = total
	}

	var merged []WaitingGroup
	for _, group := range groups {
		services := pair{group.Source, group.Destination}
		if group.Direction == betterInformed(totals[side{services, Outbound}], totals[side{services, Inbound}]) {
			merged = append(merged, group)
		}
	}

	return merged
}

// betterInformed picks the side to trust about a pair of services. The destination sees whether an endpoint still responds to other
// callers. The callers know how fast an endpoint was before a new instance started, and see the requests that never arrived.
func betterInformed(callers, destination WaitingGroup) Direction {
	switch {
	case callers.Overdue > destination.Known:
		return Outbound
	case callers.Overdue+destination.Overdue > 0:
		return Inbound
	case callers.Count >= destination.Count:
		return Outbound
	default:
		return Inbound
	}
}

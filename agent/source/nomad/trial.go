package nomad

import (
	"cmp"
	"fmt"
	"time"

	"github.com/meshd/meshd/internal/platform/nomad"
)

const (
	// minLead is the least time by which the agent acts before Nomad would mark an allocation healthy.
	minLead = 2 * time.Second
	// settleTime is how long a refusal or a success must last to count, because the agent's parts learn of a change one after another.
	settleTime = time.Second
)

// An observation is the state of an allocation at one moment.
type observation struct {
	// refused is why one of its instances can't join the mesh, and unready is why one can't serve yet.
	refused, unready string
	// started is when its last task started, or zero while any is pending.
	started time.Time
	// healthy is set once Nomad has marked it healthy.
	healthy bool
	// outage is set while the mesh itself is unavailable on this host.
	outage bool
}

// A verdict is what an allocation requires of its deployment. Later values take precedence.
type verdict int

const (
	proceed verdict = iota
	hold
	fail
)

// A trial tracks one allocation in one deployment, until both Nomad and the mesh have found it healthy. It never reads the clock.
type trial struct {
	// clock is when the deadlines started. They start over with the agent and after an outage, neither of which is the release's fault.
	clock time.Time
	// ready and refused are when the allocation entered that state, or zero.
	ready, refused time.Time
	// fresh is set if the trial began before Nomad marked the allocation healthy. Otherwise, the allocation may have served for months.
	fresh bool
	// over ends the trial. As in Nomad, a later failure doesn't affect the deployment.
	over bool
}

// judge records an observation, and returns the verdict and its reason.
func (t *trial) judge(o observation, update nomad.Update, now time.Time) (verdict, string) {
	since := func(holds bool, began time.Time) time.Time {
		if !holds {
			return time.Time{}
		}
		return cmp.Or(began, now)
	}
	reason := cmp.Or(o.refused, o.unready)
	t.ready, t.refused = since(reason == "", t.ready), since(o.refused != "" && !o.outage, t.refused)
	if t.clock.IsZero() {
		t.clock, t.fresh = now, !o.healthy
	}
	if o.outage || o.started.IsZero() && !o.healthy {
		t.clock = now
	}
	grace := min(update.MinHealthyTime/2, update.MinHealthyTime-minLead)
	switch elapsed := now.Sub(t.clock); {
	case reason == "":
		t.over = o.healthy && now.Sub(t.ready) >= settleTime
		return proceed, ""
	case !o.healthy && (o.started.IsZero() || now.Sub(o.started) < grace):
		return proceed, "" // Nomad is still waiting too
	case o.outage:
		return hold, reason + " (the mesh's servers or this host's proxy are unavailable)"
	case o.refused != "" && now.Sub(t.refused) >= settleTime && elapsed >= grace:
		return fail, reason
	case elapsed >= update.HealthyDeadline:
		return fail, fmt.Sprintf("not ready within healthy_deadline (%s): %s", update.HealthyDeadline, reason)
	}
	return hold, reason
}

// deployment is the relevant part of a Nomad deployment.
type deployment struct {
	JobID, Status string
	JobVersion    int
	TaskGroups    map[string]groupProgress
}

// groupProgress is the state of one group in a deployment.
type groupProgress struct {
	AutoPromote, Promoted                       bool
	DesiredCanaries, DesiredTotal, PlacedAllocs int
	ProgressDeadline                            time.Duration
	RequireProgressBy                           time.Time
}

func (g groupProgress) awaitsPromotion() bool { return g.DesiredCanaries > 0 && !g.Promoted }

// Statuses of a deployment.
const (
	statusRunning    = "running"
	statusPaused     = "paused"
	statusSuccessful = "successful"
	statusFailed     = "failed"
	// statusGone stands for a deployment that Nomad has garbage collected.
	statusGone = "gone"
)

func (d deployment) ended() bool {
	return d.Status == statusSuccessful || d.Status == statusFailed || d.Status == "cancelled" || d.Status == statusGone
}

// pausable reports whether a pause is both useful and harmless. It only stops promotions and placements, so Nomad completes a paused
// deployment that needs neither. And progress_deadline keeps running for a group with allocations to place, so its next batch is left
// half of that time.
func (d deployment) pausable(now time.Time) (useful bool) {
	for _, g := range d.TaskGroups {
		switch {
		case g.awaitsPromotion():
		case g.PlacedAllocs >= g.DesiredTotal:
			continue
		case !g.RequireProgressBy.IsZero() && g.RequireProgressBy.Sub(now) < g.ProgressDeadline/2:
			return false
		}
		useful = true
	}
	return useful
}

func (d deployment) awaitsAutoPromotion() bool {
	for _, g := range d.TaskGroups {
		if g.awaitsPromotion() && g.AutoPromote {
			return true
		}
	}
	return false
}

package alert

import (
	"cmp"
	"maps"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/state"
)

// maxEjection is the default limit of an ejection's backoff. A caller may take that long to notice that a node is back.
const maxEjection = 5 * time.Minute

// An outageLog remembers which nodes were down recently, so that the ejections that they left behind aren't mistaken for a firewall.
type outageLog struct {
	lastDown map[string]time.Time
	// reported holds the time since which each link has been reported as unreachable.
	reported map[link]time.Time
}

func (o *outageLog) update(s *state.Snapshot, now time.Time) {
	maps.DeleteFunc(o.lastDown, func(_ string, last time.Time) bool { return now.Sub(last) > maxEjection })
	reported := map[link]time.Time{}
	for node, status := range state.NodeStatuses.All(s) {
		lease, _ := state.Leases.Get(s, node)
		if _, down := status.Value.Down(catalog.Name{}); down || lease.Value.Lost {
			o.lastDown[node] = now
		}
		for _, p := range status.Value.Problems {
			if p.Code == catalog.ProblemPlan && causes.Problem(p).Kind == causes.ProxyHung {
				o.lastDown[node] = now
			}
			if l := (link{node, p.Node}); p.Code == catalog.ProblemUnreachable {
				reported[l] = cmp.Or(o.reported[l], now)
			}
		}
	}
	o.reported = reported
}

// explains reports whether a link has been reported as unreachable ever since an outage of its destination that is now over.
func (o *outageLog) explains(l link, now time.Time) bool {
	last, wasDown := o.lastDown[l.to]
	since, isReported := o.reported[l]
	return wasDown && isReported && last.Before(now) && since.Sub(last) < reportLag
}

// justReturned reports whether a node is up again, but was down during TrafficWindow.
func (o *outageLog) justReturned(node string, now time.Time) bool {
	last := o.lastDown[node]
	return last.Before(now) && now.Sub(last) < TrafficWindow
}

// fitsOutage reports whether an outage can cause a connection error. A dying proxy also resets its open connections.
func fitsOutage(failure flow.Failure) bool {
	return networkError(failure) != "" || failure == flow.FailureReset
}

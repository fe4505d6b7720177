package alert

import (
	"cmp"
	"strings"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/diagnosis"
	"github.com/meshd/meshd/server/explain"
	"github.com/meshd/meshd/server/peering"
	"github.com/meshd/meshd/server/state"
)

// Time windows for traffic alerts. Denials are kept longer, because the caller has often given up before an operator checks.
const (
	TrafficWindow = 30 * time.Second
	DenialWindow  = 5 * time.Minute
	// RecentWindow detects a version that has just become slow. Load balancers avoid it immediately, so its earlier fast calls outnumber the
	// slow ones for as long as they remain in a window.
	RecentWindow = 4 * time.Second
)

const (
	// A warning needs leastCalls failed or rate-limited calls that make up warnShare of all calls. Failed calls at failShare make it a failure.
	leastCalls, warnShare, failShare = 5, 0.05, 0.25
	// failEvidence shows that the share of failed calls is above failShare.
	failEvidence = 3
	// A version is slow if its latency exceeds the others' by both slowFactor and slowMargin.
	slowFactor, slowMargin = 3, 50 * time.Millisecond
	// The minimum number of requests for a median and for a 95th percentile. Load balancers send few to a slow instance.
	leastForMedian, leastForTail = 3, 100
)

// inDenials returns an alert for each caller that was denied and would still be. records must be sorted newest first. The alerts omit paths,
// which require the tap permission.
func inDenials(s *state.Snapshot, trustDomain string, records []flow.Record, now time.Time) []client.Alert {
	var f diagnosis.Findings
	listed, policies := map[pair]int{}, map[catalog.Name]*intentions.Policy{}
	for _, r := range records {
		// An invalid token is an end user's problem, not the mesh's.
		if r.Verdict != flow.Denied || r.Source.Kind != spiffe.KindService || r.Destination.IsZero() || strings.HasPrefix(r.Decision, "jwt") {
			continue
		}
		edge, to := pair{r.Source, r.Destination}, flow.Service(r.Destination)
		if i, ok := listed[edge]; ok {
			f[i].Since = r.Time
			continue
		}
		if r.Destination.TrustDomain != trustDomain {
			if a, stillDenied := deniedByPeer(s, r); stillDenied {
				listed[edge] = len(f)
				f.Add(a)
			}
			continue
		}
		if _, ok := policies[to]; !ok {
			policies[to], _ = s.Policy(trustDomain, to) // nil denies
		}
		req := intentions.Request{Source: r.Source, Destination: to, Port: state.Specs(s)(to).PortName(r.Port), Now: now}
		if r.Kind == flow.HTTP {
			req.HTTP = &intentions.HTTPRequest{Method: r.Method, Path: r.Path, Headers: explain.Headers(nil)}
		}
		if d := policies[to].Decide(req); !d.Allowed {
			listed[edge] = len(f)
			f.Add(denied(s, r, d, trustDomain))
		}
	}
	return f
}

// deniedByPeer returns the alert for a call that a peer mesh's exports or intentions rule out. Such a call never leaves the
// caller's host, so the peer mesh can't report it.
func deniedByPeer(s *state.Snapshot, r flow.Record) (a client.Alert, stillDenied bool) {
	from, to := flow.Service(r.Source), flow.Service(r.Destination)

	name := state.NameAtPeer(s, r.Destination)
	if name == "" {
		return a, false
	}

	peer, _ := catalog.CutPeer(name)
	a = client.Alert{
		Code: "denied", Severity: client.FactWarn, Service: r.Destination.String(), Source: from.String(), Since: r.Time,
		Summary: "calls from " + from.Short() + " to " + name + " are denied",
		Cause:   peering.Denial(s, from, state.ImportKey{Peer: peer, Service: to}),
		Command: denialsOf(from.Short(), name),
	}

	return a, a.Cause != ""
}

func denialsOf(source, destination string) string {
	return shell.Command("meshctl denials --src %s --dst %s", source, destination)
}

func denied(s *state.Snapshot, r flow.Record, d intentions.Decision, trustDomain string) client.Alert {
	from, to := flow.Service(r.Source).Short(), flow.Service(r.Destination).Short()
	a := client.Alert{
		Code: "denied", Severity: client.FactWarn, Service: flow.Service(r.Destination).String(), Source: flow.Service(r.Source).String(), Since: r.Time,
	}
	if r.Source.TrustDomain != trustDomain {
		from, a.Source = cmp.Or(state.NameAtPeer(s, r.Source), r.Source.String()), r.Source.String()
	}
	a.Summary = "calls from " + from + " to " + to + " are denied"
	a.Remedy, a.Command = "if these calls are expected, allow them", explain.AllowCommand(s, from, to)

	// Allowing calls to a misspelled name would fix nothing.
	if r.Source.TrustDomain == trustDomain && !explain.Exists(s, flow.Service(r.Destination)) {
		a.Cause, a.Command = "service "+to+" does not exist", "meshctl services"
		a.Remedy = "correct the name in " + explain.WhereCallsAreDefined(s, flow.Service(r.Source)) +
			"; if it is right, start the service and allow the calls"

		return a
	}

	switch d.Reason {
	case intentions.ReasonNoIntention:
		a.Cause = "no intention allows them"
	case intentions.ReasonExpired:
		a.Cause, a.Command = "their intention has expired", explain.RestoreCommand(s, d.Key.In(trustDomain), from, to)
	default: // an intention denies the calls, so don't suggest replacing it without review
		a.Cause, a.Remedy, a.Command = "their intention does not allow them", "check which calls are denied, and by which rule", denialsOf(from, to)
	}
	if d.Reason == intentions.ReasonAction {
		a.Cause, a.Remedy = "an intention explicitly denies them", "stop the calls, or review the intention with its author"
	}
	return a
}

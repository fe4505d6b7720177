package alert

import (
	"fmt"
	"slices"

	"github.com/meshd/meshd/server/client"
)

const codeStalled = "requests_stalled"

// stalledCalls reports a service whose requests get no response. The proxies remember which endpoints were fast, so the finding outlasts
// the baselines. A service with too few stuck requests can still be the cause of another one's stall.
func (in *inference) stalledCalls(s *service) {
	if s.waiting.Overdue == 0 {
		return
	}

	f := finding{lingers: recoveryTime, explains: []condition{is(serviceStalls, s.key)}, Alert: identified(client.Alert{
		Code: codeStalled, Severity: client.FactFail, Service: s.key, Command: instancesOf(s),
		Summary: fmt.Sprintf("service %s has stalled: requests get no response", s.title()),
		Cause:   "an endpoint that used to be fast has stopped responding; it may be deadlocked, or blocked on a database or another TCP dependency",
	})}
	if !s.waiting.Stalled() {
		f.certainty = minor
	}

	if s.peer != "" {
		f.Cause, f.dueTo = "the requests are stuck in peer mesh "+s.peer+", or on the way there", []condition{is(peerDown, s.peer)}
	}

	for _, e := range s.dependencies {
		if s.local && e.to != s && e.waiting.Overdue > 0 {
			f.Cause, f.Command = "it is waiting for a dependency", callsFrom(s)
			f.dueTo = append(f.dueTo, is(serviceStalls, e.to.key))
		}
	}

	for _, e := range s.callers {
		if e.waiting.Overdue > 0 {
			f.calls = append(f.calls, e.key())
		}
		if e.waiting.Overdue > 0 && !e.open {
			f.dueTo = append(f.dueTo, in.unreachable(e, in.nodesOf(s))...)
		}
	}
	f.dueTo = append(f.dueTo, is(serviceDown, s.key))

	// If some callers time out, the same hang already has an alert, which stays the root cause.
	if slices.ContainsFunc(s.callers, func(e *edge) bool { return len(e.seen.failing())+len(e.from.inbound.failing()) >= confirmSteps }) {
		f.dueTo = append(f.dueTo, is(serviceSlow, s.key))
	}

	f.Cause += fmt.Sprintf(" (%d waiting)", s.waiting.Overdue)
	in.found = append(in.found, f)
}

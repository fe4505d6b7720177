package alert

import (
	"fmt"
	"slices"
	"time"

	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/diagnosis"
	"github.com/meshd/meshd/server/state"
)

// An inference derives findings from the traffic. It does no I/O.
type inference struct {
	trustDomain string
	state       *state.Snapshot
	survey      *survey
	graph       *callGraph
	changes     changeLog
	past        *recollection
	now         time.Time

	network network
	found   []finding
}

func (in *inference) run() []finding {
	in.network = network{blocked: map[link]blockage{}, blockedFrom: map[string][]string{}}
	in.ejections()
	for _, s := range in.graph.services {
		// A service that has a baseline but no record was deregistered while it still had callers.
		switch _, known := state.Services.Get(in.state, s.name); {
		case s.local && (known || s.usual.known()):
			in.errors(s)
			in.latency(s)
			in.stalledCalls(s)
			in.slowVersion(s)
			in.rateLimit(s)
		case s.peer != "": // its versions and rate limits are the peer mesh's business
			in.errors(s)
			in.latency(s)
			in.stalledCalls(s)
		default: // it may not have been deployed yet
			for _, e := range s.callers {
				in.connect(e, callsFail, e.is(callsDenied), is(serviceGone, s.key))
			}
		}
	}
	in.blockedPorts()
	in.slowLinks()
	for node := range state.Leases.All(in.state) {
		if in.unheard(node) {
			in.found = append(in.found, finding{certainty: pending, explains: []condition{is(nodeDown, node)}})
		}
	}
	return in.found
}

// newFinding returns a finding about a problem that showed in the steps r.
func (in *inference) newFinding(a client.Alert, r streak, aboveThreshold bool, explains ...condition) finding {
	a = identified(a)
	if a.Since = in.past.since(a.ID); len(r.span()) < steps && len(r) > 0 && (a.Since.IsZero() || len(r) <= confirmSteps) {
		a.Since = in.survey.start.Add(time.Duration(r[len(r)-1]) * stepLength)
	}
	return finding{
		Alert: a, certainty: r.certainty(aboveThreshold), overdue: len(r) >= overdueSteps,
		lingers: r.lingers(), explains: explains,
	}
}

func identified(a client.Alert, which ...string) client.Alert {
	var f diagnosis.Findings
	f.Add(a, which...)
	return f[0]
}

// connect records what a condition of an edge is due to, so that the caller's findings can lead to it.
func (in *inference) connect(e *edge, kind conditionKind, dueTo ...condition) {
	in.found = append(in.found, finding{Alert: client.Alert{Service: e.to.key}, explains: []condition{e.is(kind)}, dueTo: dueTo})
}

func frequent(some, all uint64) bool { return some >= leastCalls && ratio(some, all) >= warnShare }

// A verdict is the diagnosis of an edge. Its texts name no other service, which the alert's reader may not be allowed to see.
type verdict struct {
	cause, command string
	dueTo          []condition
	// unclear is set if the evidence points away from the service. The finding then waits for a cause until it is overdue.
	unclear bool
}

// addWithVerdict adds a finding whose cause so far holds its figures.
func (in *inference) addWithVerdict(f finding, v verdict) {
	f.Cause += "; " + v.cause
	if f.Command, f.dueTo = v.command, v.dueTo; v.unclear {
		wait := is(undiagnosed, f.ID)
		f.dueTo = append(slices.Clip(f.dueTo), wait)
		in.found = append(in.found, finding{certainty: pending, explains: []condition{wait}})
	}
	in.found = append(in.found, f)
}

// errors reports a service whose calls fail. Each caller is diagnosed separately, and the one with the most errors decides the cause.
func (in *inference) errors(s *service) {
	r := s.inbound.failing()
	sum := s.inbound.sum(r.span())
	unusual := sum.Errors >= leastUnusual && s.usual.farMore(sum.Errors, sum.Calls(), s.usual.Errors)
	f := in.newFinding(failing.alert(s.key), r, unusual || s.failsOften(r.span()), is(serviceFails, s.key))
	var own, main verdict
	if len(r) > 0 && s.local {
		own = in.applicationErrors(s, r, f.Since)
	}
	var most uint64
	for _, e := range s.callers {
		switch seen := e.seen.sum(wholeWindow().lately()); {
		case seen.Denied > max(seen.Errors, seen.Limited):
			in.connect(e, callsFail, e.is(callsDenied))
		case seen.Limited > seen.Errors:
			in.connect(e, callsFail, is(rateLimited, s.key))
		case len(e.seen.failing()) > 0:
			v := in.diagnoseErrors(e, own, f.Since)
			in.connect(e, callsFail, append(slices.Clip(v.dueTo), is(serviceFails, s.key))...)
			if n := e.seen.sum(r.lately()).Errors; n > most {
				main, most = v, n
			}
		}
	}
	if most == 0 {
		return
	}
	f.failed = sum.share(errorsOnly)
	f.Summary, f.Severity = failing.headline(s), severityOf(f.failed)
	f.Cause = fmt.Sprintf("%.0f%% of its calls fail", max(1, 100*ratio(sum.Errors, sum.Calls())))
	if unusual && !frequent(sum.Errors, sum.Calls()) {
		f.Cause += fmt.Sprintf(", up from %.2f%%", 100*ratio(s.usual.Errors, s.usual.Calls()))
	}
	if f.certainty == confirmed {
		main.cause += in.onlyCaller(s, r.span(), errorsOnly)
	}
	if f.certainty == confirmed && s.local {
		f.node = s.outlierNode(errorsOnly)
	}
	f.signal = in.newSignal(signal{}, s, r)
	in.addWithVerdict(f, main)
}

// severityOf returns the severity of some failed calls. A few of them can reach failShare by chance, and an escalation
// is a second notification.
func severityOf(failed fraction) string {
	if failed.evidenceAgainst(failShare) >= failEvidence {
		return client.FactFail
	}

	return client.FactWarn
}

// failsOften reports whether errors are frequent in some steps, and not just a spike or the service's usual errors falling close together.
func (s *service) failsOften(during streak) bool {
	const chanceEvidence = 12

	var all, worst, previous fraction
	for _, i := range during {
		one := s.inbound[i].share(errorsOnly)
		if spike := previous.plus(one); spike.bad > worst.bad {
			worst = spike
		}
		all, previous = all.plus(one), one
	}

	usual := min(s.usual.errorRate(), unusualShare)

	return all.bad >= leastCalls && all.rate() >= warnShare &&
		all.evidenceAgainst(usual) >= chanceEvidence && all.minus(worst).evidenceAgainst(usual) >= chanceEvidence/2
}

// onlyCaller returns a clause that names the caller with nearly all of the bad calls, or "" if the others are affected too.
func (in *inference) onlyCaller(s *service, during streak, slowFrom time.Duration) string {
	callers := map[part]contrast{}
	for _, e := range s.callers {
		callers[part{caller: e.pair.from}] = contrast{since: e.seen.sum(during).share(slowFrom)}
	}

	caller := standout(callers, func(p part) part { return p }).caller
	if caller.IsZero() {
		return ""
	}

	return "; only the calls from " + flow.Short(caller, in.trustDomain) + " are affected"
}

func instancesOf(s *service) string {
	return shell.Command("meshctl flows --by instance --since 5m --dst %s", s.title())
}

func endpointsOf(s *service) string {
	return shell.Command("meshctl flows --by endpoint --since 5m --dst %s", s.name.Short())
}

func callsTo(s *service) string {
	return shell.Command("meshctl flows --since 5m --dst %s", s.name.Short())
}

func callsFrom(s *service) string {
	return shell.Command("meshctl flows --since 5m --src %s", s.name.Short())
}

// applicationErrors diagnoses the errors that a service's own instances return.
func (in *inference) applicationErrors(s *service, r streak, since time.Time) verdict {
	sum := s.inbound.sum(r.lately())
	if e := s.failingDependency(r.lately(), sum.Errors); e != nil {
		return verdict{"its calls to a dependency fail", callsFrom(s), []condition{e.is(callsFail)}, true}
	}
	for _, e := range s.dependencies {
		if seen := e.seen.sum(r.lately()); 2*seen.ClientErrors >= sum.Errors && e.usual.farMore(seen.ClientErrors, seen.Calls(), e.usual.ClientErrors) {
			if e.usual.known() && 2*seen.slowerThan(e.usual.slowMedian()) >= seen.ClientErrors {
				return waitsFor(e) // gRPC calls that the caller gives up on count as 4xx
			}
			in.clientErrors(e, r, since)
			return verdict{"its calls to a dependency fail", callsFrom(s), []condition{is(serviceRejects, e.to.key)}, true}
		}
	}
	// An application that gives up on a call without canceling it leaves no failed call behind.
	if s.usual.known() && 2*sum.slowerThan(s.usual.slowMedian()) >= sum.Errors {
		e := s.slowDependency(r.lately(), s.usual.slowMedian().Seconds()*float64(sum.Errors))
		if e != nil && (e.tcp || e.hung() || e.seen.sum(r.lately()).Latency.Quantile(0.9) > sum.Latency.Quantile(1)) {
			return waitsFor(e)
		}
	}
	v := verdict{cause: worst(groupsOf(in.state, s.attempts)), command: callsTo(s), dueTo: []condition{is(cannotCall, s.key), is(slowVersionFails, s.key)}}
	v.cause += in.changes.mention(s, since)
	if slices.ContainsFunc(s.dependencies, func(e *edge) bool { return e.tcp }) {
		v.cause += "; the mesh can't see errors inside its TCP sessions, so check those dependencies too"
	}
	for _, e := range s.dependencies {
		if e.stalled() { // a client that backs off after a failed connection fails without making calls
			v.dueTo = append(v.dueTo, is(serviceGone, e.to.key))
			v.dueTo = append(v.dueTo, in.soleNodeDown(e.to)...)
			if e.tcp && e.seen.sum(wholeWindow()).failed() > 0 {
				v.dueTo = append(v.dueTo, e.is(callsFail))
			}
		}
	}
	return v
}

// clientErrors reports a dependency's unusual 4xx responses. They are an alert only if they make a caller fail.
func (in *inference) clientErrors(e *edge, r streak, since time.Time) {
	if !e.to.local {
		return
	}
	seen := e.seen.sum(r.lately())
	f := in.newFinding(client.Alert{
		Code: "errors", Severity: client.FactWarn, Service: e.to.key, Summary: rejecting.headline(e.to), Command: callsTo(e.to),
		Cause: fmt.Sprintf("it responds with 4xx to %.0f%% of a caller's requests; either the service or those requests have changed%s",
			100*ratio(seen.ClientErrors, seen.Calls()), in.changes.mention(e.to, since)),
	}, r, false, is(serviceRejects, e.to.key))
	f.ID += "/4xx"
	in.found = append(in.found, f)
}

func waitsFor(e *edge) verdict {
	return verdict{"it is waiting for a dependency", callsFrom(e.from), []condition{e.is(callsSlow), e.is(callsFail)}, true}
}

// diagnoseErrors explains an edge's errors. own is the verdict if they come from the application.
func (in *inference) diagnoseErrors(e *edge, own verdict, since time.Time) verdict {
	s := e.to
	v := verdict{cause: "the calls do not reach any instance", command: shell.Command("meshctl denials --failed --dst %s", s.name.Short()), unclear: true}
	reason := e.failure.Reason
	if e.failure.Verdict == flow.Failed {
		v.cause = "the proxies report " + reason
	}
	if s.peer != "" {
		if e.failure.Verdict != flow.Failed {
			v.cause = "only peer mesh " + s.peer + " can tell why its instances or their proxies fail them"
		}
		return diagnosePeer(e, v.cause)
	}
	switch e.failsBy() {
	case byLimit:
		if hasOverloadedProxy(in.state, e) {
			v.dueTo = []condition{is(proxyOverloaded, e.from.key), is(proxyOverloaded, s.key)}
			break
		}

		in.limit(e)
		v.dueTo = []condition{e.is(callsOverflow)}
	case byPolicy:
		in.blameChange(s, since, e.seen.failing(), "fail", v.cause)
		v.dueTo = []condition{is(misrouted, s.key)}
	case byImpatience:
		if v.cause = "its callers time out, although it is no slower than usual"; reason == "timeout" {
			in.blameChange(s, since, e.seen.failing(), "time out", "the service is no slower than usual")
		}
		v.dueTo = []condition{is(misrouted, s.key), is(misrouted, e.from.key)}
		v.dueTo = append(append(v.dueTo, own.dueTo...), is(serviceFails, e.from.key)) // a failing caller cancels its other calls
	case byTimeout:
		v.cause, v.command = "it does not respond before its callers time out", callsTo(s)
		v.dueTo = []condition{e.is(callsSlow)}
		// Without a baseline, or with a slow one, there is no latency finding to lead on.
		r := e.seen.failing().lately()
		if slow := s.slowDependency(r, e.delay(r)); slow != nil {
			v = waitsFor(slow)
		} else if _, far := e.slowness(); !far && reason == "timeout" && e.usual.Latency.Quantile(0.9) >= e.seen.sum(r).Latency.Quantile(0.9) {
			in.blameChange(s, since, e.seen.failing(), "time out", "the service is no slower than usual")
			v.dueTo = append(v.dueTo, is(misrouted, s.key))
		}
		v.dueTo = append(append(v.dueTo, own.dueTo...), is(serviceSlow, s.key))
	case byLoss:
		v.dueTo = in.lostCalls(e, e.seen.failing())
	case byConnection:
		v.dueTo = append(in.unreachable(e, in.failingNodes(e)), is(serviceDown, s.key), is(cannotCall, e.from.key))
		switch {
		case reason == "no-healthy-instance":
			in.blameChange(s, since, e.seen.failing(), "fail", "no healthy instance matches them", is(serviceDown, s.key))
			v.dueTo = append(v.dueTo, is(misrouted, s.key))
		case reason == "connect-failed" && e.lost() && networkError(e.failure.Failure) != "":
			v.dueTo = append(in.lostCalls(e, e.seen.failing()), v.dueTo...)
		}
	default:
		return own
	}
	return v
}

// limit reports a circuit breaker that rejects an edge's calls. It is a symptom if the calls pile up because they are slow.
func (in *inference) limit(e *edge) {
	r, record := e.seen.failing(), e.failure
	sum := e.seen.sum(r.span())
	a := client.Alert{
		Code: "limit_reached", Severity: severityOf(sum.share(errorsOnly)), Service: e.to.key, Source: e.from.key,
		Summary: fmt.Sprintf("calls from %s to %s exceed a circuit breaker limit", e.from.name.Short(), e.to.name.Short()),
		Cause:   fmt.Sprintf("%.0f%% of them are rejected: %s", 100*ratio(sum.Errors, sum.Calls()), record.Cause),
		Remedy:  causes.LimitAdvice(record.Limit),
		Command: shell.Command("meshctl denials --failed --dst %s", e.to.name.Short()),
	}
	if record.Limit.Origin == flow.LimitOfProxy {
		a.Summary = fmt.Sprintf("calls from %s to %s are rejected for overload", e.from.name.Short(), e.to.name.Short())
	}
	f := in.newFinding(a, r, frequent(sum.Errors, sum.Calls()), e.is(callsOverflow))
	f.calls = []edgeKey{e.key()}
	if e.stalled() {
		f.dueTo = in.unreachable(e, in.failingNodes(e))
	}
	if e.hung() || e.usual.farSlower(e.seen.sum(r.lately())) {
		f.dueTo = append(f.dueTo, e.is(callsSlow))
	}
	in.found = append(in.found, f)
}

func (in *inference) rateLimit(s *service) {
	r := s.inbound.streak(0, func(s *sample) fraction { return fractionOf(s.Limited, s.Calls()) })
	if len(r) == 0 {
		return
	}
	sum := s.inbound.sum(r.span())
	f := in.newFinding(client.Alert{
		Code: "rate_limited", Severity: client.FactWarn, Service: s.key, Summary: limiting.headline(s),
		Remedy: "reduce the caller's request rate, or raise the limit", Command: shell.Command("meshctl denials --dst %s", s.name.Short()),
	}, r, frequent(sum.Limited, sum.Calls()), is(rateLimited, s.key))
	f.Cause = fmt.Sprintf("%d of %d calls were rejected", sum.Limited, sum.Calls()) + in.changes.mention(s, f.Since)
	f.signal = in.newSignal(signal{Limited: true}, s, r)
	in.found = append(in.found, f)
}

// latency reports a service that is far slower than its own past. Callers are compared separately, because each has its own mix of calls.
func (in *inference) latency(s *service) {
	var main finding
	var mainVerdict verdict
	var most float64
	var laggard *edge
	var during streak
	for _, e := range s.callers {
		r, far := e.slowness()
		if len(r) == 0 {
			continue
		}
		f := in.newFinding(slowing.alert(s.key), r, far && !e.streams(r), is(serviceSlow, s.key))
		v := in.diagnoseLatency(e, r, far, f.Since)
		in.connect(e, callsSlow, append(slices.Clip(v.dueTo), is(serviceSlow, s.key))...)
		delay := e.delay(r.lately())
		if e.hung() {
			delay, f.overdue = TrafficWindow.Seconds(), e.open // then the calls are known to have arrived
		}
		if main.Code == "" || f.certainty == confirmed && main.certainty != confirmed || (f.certainty == confirmed) == (main.certainty == confirmed) && delay > most {
			f.Summary, f.Cause = slowing.headline(s), describeLatency(e, r)
			laggard, during = e, r
			main, mainVerdict, most = f, v, delay
		}
	}
	if main.Code == "" {
		return
	}
	if limit := laggard.usual.slowMedian(); main.certainty == confirmed {
		mainVerdict.cause += in.onlyCaller(s, during.span(), limit)
		if s.local {
			main.node = s.outlierNode(limit)
		}
		main.signal = in.newSignal(signal{SlowerThan: limit}, s, during)

		if !congested(s.inbound.sum(during.lately()), confirmSteps*stepLength, limit) {
			main.slowFrom = min(limit, laggard.usual.slowTail()) // an HTTP endpoint must bear it out; see excuseWaiting
		}
	}
	in.addWithVerdict(main, mainVerdict)
}

func describeLatency(e *edge, r streak) string {
	if e.hung() {
		return "it has stopped responding"
	}
	seen, name, q := e.seen.sum(r.lately()), "median", 0.5
	if seen.Latency.Quantile(q) < latencyFactor*e.usual.Latency.Quantile(q) {
		name, q = "95th percentile", 0.95
	}
	return fmt.Sprintf("its %s latency is %s, up from %s", name,
		seen.Latency.Quantile(q).Round(time.Millisecond), e.usual.Latency.Quantile(q).Round(100*time.Microsecond))
}

func (in *inference) diagnoseLatency(e *edge, r streak, far bool, since time.Time) verdict {
	s := e.to
	if s.peer != "" {
		return diagnosePeer(e, "the time is spent in peer mesh "+s.peer+", or on the way there")
	}
	v := verdict{command: instancesOf(s), unclear: true}
	switch e.slowBy(r) {
	case byPolicy:
		v.cause, v.dueTo = "the proxies inject a delay", []condition{is(misrouted, s.key)}
		in.blameChange(s, since, r, "slow down", v.cause)
	case byLoss:
		v.cause, v.dueTo = "the calls do not reach any instance", in.lostCalls(e, r)
	case byNetwork:
		v.cause, v.dueTo = "the time is spent between the proxies", append(in.unreachable(e, in.failingNodes(e)), e.is(linkSlow))
		v.dueTo = append(v.dueTo, in.starvedProxies(e.from, s)...)
		// Attempts that never arrive also take time, but they point to a blocked port or a dead host.
		if all := e.allAttempts; all.Errors+all.Abandoned < e.served.sum(wholeWindow()).Errors+leastForMedian {
			in.network.delayed = append(in.network.delayed, delayedEdge{e, r, far})
		}
	default:
		if slow := s.slowDependency(r.lately(), e.delay(r.lately())); slow != nil {
			return waitsFor(slow)
		}
		v.cause, v.dueTo = "the time is spent in the service, or in something that it calls outside the mesh", []condition{is(versionSlow, s.key)}
		v.dueTo = append(v.dueTo, in.starvedProxies(s)...)
		if v.unclear = s.mayBeWaiting(); v.unclear {
			v.cause, v.command = "either it hangs, or its calls to a dependency do", callsFrom(s)
			for _, quiet := range s.dependencies {
				if quiet.stalled() {
					v.dueTo = append(append(v.dueTo, in.unreachable(quiet, in.nodesOf(quiet.to))...), is(serviceGone, quiet.to.key))
				}
			}
		}
		if seen := e.seen.sum(r.lately()); e.hung() || 2*seen.Errors > seen.Calls() {
			v.dueTo = append(v.dueTo, is(serviceDown, s.key))
		}
		if e.hung() {
			v.dueTo = append(v.dueTo, in.soleNodeDown(s)...)
		}
		v.cause += in.changes.mention(s, since)
	}
	return v
}

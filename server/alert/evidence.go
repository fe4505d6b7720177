package alert

import (
	"cmp"
	"slices"
	"time"

	"github.com/meshd/meshd/proxy/flow"
)

// A mechanism is the way in which an edge's calls go wrong. It decides where the cause can be.
type mechanism uint8

const (
	byApplication mechanism = iota // the destination responds with errors, or slowly
	byTimeout                      // the destination is too slow for the caller
	byImpatience                   // the caller gives up, although the destination is as fast as usual
	byConnection                   // the proxies can't deliver the calls
	byLoss                         // the calls never arrive at the destination's proxy
	byNetwork                      // the time is spent between the proxies
	byLimit                        // a circuit breaker rejects the calls
	byPolicy                       // a route, a service policy or a drill makes the proxies fail or delay the calls
)

// leastReasons is the number of records that establishes a reason even for far more errors, because the records are a sample.
const leastReasons = 50

// patientTime is how long a caller must have waited for its timeout to count against the destination, however slow that usually is.
const patientTime = time.Second

// chooseFailure sets the edge's failure to the newest record with the most common reason. end is the end of the survey.
func (e *edge) chooseFailure(records []*flow.Record, end time.Time) {
	// Failures from before the current errors belong to another incident.
	lately := e.seen.failing().lately()
	since := end.Add(-time.Duration(len(lately.span())) * stepLength)
	records = slices.DeleteFunc(records, func(r *flow.Record) bool {
		return r.Time.Add(time.Duration(r.DurationMS * float64(time.Millisecond))).Before(since)
	})

	// Calls without a healthy instance try a stopped one. Its proxy's records would outnumber the caller's, which have the real reason.
	if slices.ContainsFunc(records, func(r *flow.Record) bool { return r.Reason == "no-healthy-instance" }) {
		lastResort := func(r *flow.Record) bool { return r.Reason == "connect-failed" && r.Direction == flow.Inbound }
		e.triedStopped = slices.ContainsFunc(records, lastResort)
		records = slices.DeleteFunc(records, lastResort)
	}
	if len(records) == 0 || uint64(len(records)) < min(e.seen.sum(lately).Errors/2, leastReasons) {
		return
	}

	count := map[string]int{}
	for _, r := range records {
		count[r.Reason]++
	}
	e.failure = *slices.MinFunc(records, func(a, b *flow.Record) int {
		return cmp.Or(cmp.Compare(count[b.Reason], count[a.Reason]), cmp.Compare(a.Reason, b.Reason))
	})
}

// failsBy returns the mechanism of the edge's errors.
func (e *edge) failsBy() mechanism {
	r := e.seen.failing()
	seen, reason := e.seen.sum(r.lately()), e.failure.Reason
	attempts := e.allAttempts
	switch reason {
	case "overload":
		return byLimit
	case "injected", "no-route", "protocol-mismatch", "authz-unavailable", "filter-failed", "filter-missing":
		return byPolicy
	case "", "timeout", "client-gone":
	default:
		return byConnection
	}
	all := e.seen.sum(r).Errors
	switch {
	case 2*seen.Injected > seen.Errors:
		return byPolicy
	case reason == "" && 2*(attempts.Errors+attempts.Abandoned) < all && 2*e.served.sum(r).Errors < all:
		return byConnection
	case reason == "" && (2*attempts.Abandoned < all || attempts.Errors > attempts.Abandoned):
		return byApplication
	case 2*seen.slowerThan(min(max(2*e.usual.Latency.Quantile(0.9), slowMargin), patientTime)) < seen.Errors:
		return byImpatience
	case e.lost():
		return byLoss
	default:
		return byTimeout
	}
}

// lost reports whether the destination's proxies have seen nothing of the calls that failed or hang.
func (e *edge) lost() bool {
	last := wholeWindow()[:confirmSteps-1]
	seen, served := e.seen.sum(last), e.served.sum(last)
	if e.tcp && seen.Errors == 0 {
		return seen.sent > 0 && served.sent+served.Calls()+seen.received == 0
	}
	missing := func(failed, arrived uint64) bool {
		return !e.open && failed > 0 && 4*arrived < failed && served.Calls()+failed/2 < seen.Calls()
	}
	if missing(seen.Errors, served.Errors) {
		return true
	}
	// gRPC calls that the caller cancels count as 4xx.
	return seen.ClientErrors > 0 && missing(seen.Errors+min(seen.ClientErrors, e.allAttempts.Abandoned), served.Errors+served.ClientErrors)
}

// unsent reports whether the caller's proxy has nowhere to send the calls. Their latency then says nothing about the destination or the network.
func (e *edge) unsent() bool {
	return (e.failure.Reason == "no-healthy-instance" || e.failure.Reason == "no-route") && (e.triedStopped || e.lost())
}

// stalled reports whether the destination has stopped completing the caller's calls. The caller may also have stopped making them.
func (e *edge) stalled() bool {
	return e.usual.known() && e.served.sum(wholeWindow()[:confirmSteps-1]).Latency.Count() == 0
}

// unanswered returns the steps in which a client that usually gets TCP responses sent data and received none.
func (e *edge) unanswered() (r streak) {
	for i := steps - 1; i >= 0 && e.usual.known() && e.seen[i].received == 0 && e.seen[i].failed() == 0; i-- {
		if e.seen[i].sent > 0 {
			r = append(r, i)
		}
	}
	return r
}

// hung reports whether calls are waiting for a destination that completes none. An idle stream looks the same, so this can explain a
// caller's problem, but isn't one in itself.
func (e *edge) hung() bool { return e.stalled() && (e.open || len(e.unanswered()) > 0) }

// slowness returns the steps in which the edge was slower than usual, and whether it was so by far.
func (e *edge) slowness() (r streak, far bool) {
	if !e.usual.known() || e.unsent() {
		return nil, false
	}
	var young streak
	for _, by := range []struct {
		limit time.Duration
		share float64
		least uint64
	}{{e.usual.slowMedian(), 0.5, leastForBaseline}, {e.usual.slowTail(), tailShare, leastForTail}} {
		r = e.seen.badSteps(by.limit, by.share)
		slow := e.seen.sum(r.span()).share(by.limit)
		if len(r) >= confirmSteps && slow.bad >= leastCalls && slow.rate() >= by.share && e.usual.Latency.Count() >= by.least {
			return r, true
		}
		if len(r) > len(young) {
			young = r
		}
	}
	switch {
	case e.hung():
		return wholeWindow().lately(), false
	case len(young) > 0:
		return young, false
	}
	if r = e.seen.badSteps(2*e.usual.Latency.Quantile(0.9), tailShare); len(r) < confirmSteps {
		// A baseline with a long tail hides a shift of the median, which can still explain a slow caller.
		if shifted := e.seen.badSteps(e.usual.shiftedMedian(), 0.5); len(shifted) > len(r) {
			r = shifted
		}
	}
	return r, false
}

// streams reports whether the edge's long calls got their response headers promptly. Attempts are timed only up to those.
func (e *edge) streams(r streak) bool {
	limit := e.usual.shiftedMedian()
	headers := slowShare(e.allAttempts.Latency, limit)

	return headers.calls > 0 && 4*headers.bad < float64(e.served.sum(r).slowerThan(limit))
}

// delay returns the time that the edge's calls took beyond the usual, in total.
func (e *edge) delay(during streak) float64 {
	s := e.seen.sum(during)
	return (s.mean() - e.usual.mean()).Seconds() * float64(s.Latency.Count())
}

// slowBy returns the mechanism of the edge's slowness.
func (e *edge) slowBy(r streak) mechanism {
	seen, served := e.seen.sum(r.lately()), e.served.sum(r.lately())
	switch {
	case ratio(seen.Injected, seen.Calls()) >= tailShare:
		return byPolicy
	case e.lost():
		return byLoss
	case e.hung() || served.Latency.Count() == 0 || served.Errors > seen.Errors: // the last means that retries take the time
		return byApplication
	case seen.mean()-served.mean() > max((seen.mean()-e.usual.mean())*2/3, slowMargin):
		return byNetwork
	default:
		return byApplication
	}
}

// worstDependency returns the dependency that does the most harm, or nil, and the harm that all of them do.
func (s *service) worstDependency(harm func(*edge) float64) (worst *edge, total float64) {
	var most float64
	for _, e := range s.dependencies {
		if n := harm(e); n > 0 && e.to != s {
			if total += n; n > most {
				worst, most = e, n
			}
		}
	}
	return worst, total
}

// failingDependency returns the dependency whose failures best account for so many of the service's errors, or nil if none does.
func (s *service) failingDependency(during streak, errors uint64) *edge {
	cause, total := s.worstDependency(func(e *edge) float64 { return e.harmfulFailures(during, errors) })
	if 2*total < float64(errors) {
		return nil
	}
	return cause
}

// harmfulFailures estimates how many of the edge's failed calls can have caused errors in the caller.
func (e *edge) harmfulFailures(during streak, callerErrors uint64) float64 {
	seen := e.seen.sum(during)
	failed := float64(seen.failed())
	if failed == 0 || 2*seen.Errors > seen.failed() && e.failsBy() == byImpatience && e.failure.Verdict != flow.Failed {
		return 0 // the caller canceled them because its own client had left
	}
	tolerated := e.usual.tolerated
	// The step before the caller's first error doesn't count, because errors take time to spread.
	for i := range max(steps-len(e.from.inbound.failing().span())-1, 0) {
		tolerated = tolerated.plus(toleratedFailures(e.from.inbound[i].share(errorsOnly), &e.seen[i]))
	}
	// If the calls have never worked, nothing shows that the caller needs them. They must match its errors one to one,
	// and for too long to be chance.
	window := e.seen.sum(wholeWindow())
	if e.usual.received == 0 && ratio(e.usual.failed()+window.failed(), e.usual.Calls()+window.Calls()) > 0.9 { // a pool opens few sessions
		matched := e.usual.harmful.plus(matchedFailures(e.from.inbound.sum(wholeWindow()).share(errorsOnly), window))
		if matched.lowerBound() < 0.7 || failed < 0.8*float64(callerErrors) {
			return 0
		}
	}
	if tolerated.bad >= leastCalls {
		failed -= tolerated.rate() * float64(seen.Calls())
	}
	return failed
}

// slowDependency returns the dependency that best accounts for so many seconds of delay in the service, or nil if none does.
func (s *service) slowDependency(during streak, delay float64) *edge {
	cause, total := s.worstDependency(func(e *edge) float64 { return e.delay(during) })
	if delay > 0 && 3*total >= delay {
		return cause
	}
	// Calls that hang or can't connect have no latency.
	if i := slices.IndexFunc(s.dependencies, func(e *edge) bool {
		return e.to != s && (e.hung() || len(e.seen.failing()) > 0 && e.failsBy() == byConnection && e.usual.tolerated.bad == 0)
	}); i >= 0 {
		return s.dependencies[i]
	}
	// A dependency behind a full connection pool completes few calls, while many wait in the caller.
	if cause != nil && cause.usual.farSlower(cause.seen.sum(during)) && 20*total >= delay {
		return cause
	}
	return nil
}

// mayBeWaiting reports whether a dependency has gone quiet, although the service's traffic should have led to calls.
func (s *service) mayBeWaiting() bool {
	inbound := s.inbound.sum(wholeWindow()[:confirmSteps-1])
	return slices.ContainsFunc(s.dependencies, func(e *edge) bool {
		return e.stalled() && ratio(e.usual.Latency.Count(), s.usual.Calls())*float64(inbound.Calls()) >= leastForMedian
	})
}

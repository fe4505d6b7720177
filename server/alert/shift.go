package alert

import (
	"encoding/json"
	"math"
	"slices"
	"time"
)

// Evidence is the natural logarithm of a likelihood ratio. By chance, evidence x occurs with a probability below e^-x.
const (
	// baseEvidence is what a shift needs if it could only have started at one time and in one scope. More possibilities need more.
	baseEvidence = 8
	// trimmedShare is the share of that evidence that must remain without the two worst moments.
	trimmedShare = 0.6
	// pauseEvidence shows that a rate may be back to normal. For proof, see recoveryTest.
	pauseEvidence = 3
	// burstEvidence makes a single step abnormal.
	burstEvidence = 7
)

// Durations in seconds, and numbers of points.
const (
	// A moment is a point, and those that start within momentLength of its end.
	momentLength = 20
	// leastDuration is the shortest time from a shift's first bad point to its last.
	leastDuration = 60
	// Bursts that are further apart than maxPause are unrelated. It takes leastBursts to make a pattern.
	maxPause, leastBursts = 330, 3
	// A shift has ended if its scope has had no calls for maxSilence, or for three times as long as ever before.
	maxSilence = 240
	// leastBaseline is the shortest history to compare with, and leastIncident the shortest incident to leave out of it.
	leastBaseline, leastIncident = 20, 50
	// recentPoints is how many points describe the present. With calls in every step, they cover about 20 minutes.
	recentPoints = 45
)

// A fraction is the number of bad calls among some calls.
type fraction struct{ bad, calls float64 }

func fractionOf(bad, calls uint64) fraction { return fraction{float64(bad), float64(calls)} }

func (s fraction) plus(o fraction) fraction  { return fraction{s.bad + o.bad, s.calls + o.calls} }
func (s fraction) minus(o fraction) fraction { return fraction{s.bad - o.bad, s.calls - o.calls} }
func (s fraction) rate() float64             { return s.bad / max(s.calls, 1) }

// lowerBound returns a rate that the true one very likely exceeds: the Wilson score bound, at two standard deviations.
func (s fraction) lowerBound() float64 {
	return max(s.bad+2-2*math.Sqrt(s.bad*max(1-s.rate(), 0)+1), 0) / (s.calls + 4)
}

// MarshalJSON encodes a fraction as [bad, calls].
func (s fraction) MarshalJSON() ([]byte, error) { return json.Marshal([2]float64{s.bad, s.calls}) }

// UnmarshalJSON reverses MarshalJSON.
func (s *fraction) UnmarshalJSON(text []byte) error {
	return json.Unmarshal(text, &[2]*float64{&s.bad, &s.calls})
}

// likelihood returns the log-likelihood of the calls if each is bad with the probability p.
func (s fraction) likelihood(p float64) (sum float64) {
	if s.bad > 0 {
		sum += s.bad * math.Log(p)
	}
	if good := s.calls - s.bad; good > 0 {
		sum += good * math.Log(1-p)
	}

	return sum
}

// evidenceAgainst returns the evidence that the calls are bad more often than with the known probability p.
func (s fraction) evidenceAgainst(p float64) float64 {
	if s.rate() <= p {
		return 0
	}

	return s.likelihood(s.rate()) - s.likelihood(p)
}

// evidenceOver returns the evidence that the calls are bad more often than those of a baseline, which is a sample as well. This is the
// G-test, so a short baseline can't prove much.
func (s fraction) evidenceOver(usual fraction) float64 {
	if s.rate() <= usual.rate() {
		return 0
	}

	both := s.plus(usual)

	return s.likelihood(s.rate()) + usual.likelihood(usual.rate()) - both.likelihood(both.rate())
}

// A point is a measure during one step. Times are Unix seconds.
type point struct {
	start, end int64
	fraction
}

// A curve is a time series, oldest first.
type curve []point

func (c curve) total() (sum fraction) {
	for _, p := range c {
		sum = sum.plus(p.fraction)
	}

	return sum
}

func (c curve) seconds() float64 {
	if len(c) == 0 {
		return 0
	}

	return float64(c[len(c)-1].end - c[0].start)
}

// index returns the number of points that ended by a time.
func (c curve) index(at int64) int {
	i, _ := slices.BinarySearchFunc(c, at+1, func(p point, at int64) int { return int(p.end - at) })
	return i
}

// after returns the points that ended after a time.
func (c curve) after(at int64) curve { return c[c.index(at):] }

func (c curve) recent() curve { return c[max(len(c)-recentPoints, 0):] }

// withoutWorstMoment returns a copy without the moment that has the most bad calls in excess of a rate.
func (c curve) withoutWorstMoment(usual float64) curve {
	var from, to int
	var most float64

	for i := range c {
		j := i + 1
		for j < len(c) && c[j].start < c[i].end+momentLength {
			j++
		}

		if sum := c[i:j].total(); sum.bad-usual*sum.calls > most {
			from, to, most = i, j, sum.bad-usual*sum.calls
		}
	}

	return slices.Concat(c[:from], c[to:])
}

// worstRun returns the consecutive points that have the most bad calls in excess of the curve's own rate.
func (c curve) worstRun() (run curve) {
	usual := c.total().rate()
	var excess, most float64

	from := 0
	for i, p := range c {
		if excess += p.bad - usual*p.calls; excess <= 0 {
			excess, from = 0, i+1
		} else if excess > most {
			run, most = c[from:i+1], excess
		}
	}

	return run
}

// likeliestOnset returns the index, from first on, that best divides the curve into a lower and a higher rate.
func (c curve) likeliestOnset(first int, prior fraction) int {
	all, before := c.total(), c[:first].total()
	onset, most := first, 0.0

	for i := first; i < len(c); i++ {
		if evidence := all.minus(before).evidenceOver(before.plus(prior)); evidence > most {
			onset, most = i, evidence
		}
		before = before.plus(c[i].fraction)
	}

	return onset
}

// A symptomKind is a way in which calls can be bad. A service has at most one trend of each kind.
type symptomKind uint8

const (
	failing symptomKind = iota
	rejecting
	limiting
	slowing
)

// A measure is a share of bad calls, and what it takes for an increase to matter.
type measure struct {
	kind     symptomKind
	bad, all counter
	// The rate must rise by least, and by factor. A high rate only has to halve the good calls instead.
	least, factor float64
	// prior holds imaginary calls that are added to the baseline. A measure without them needs a real baseline.
	prior fraction
	// Below the rate harmless, bad calls matter only if they have replaced good ones.
	harmless float64
}

// newMeasures returns all measures, in the order in which they are tried.
func newMeasures() []*measure {
	const always = 2

	all := []*measure{
		{kind: failing, bad: failedCalls, all: allCalls, least: 0.01, factor: 3, prior: fraction{1, 300}},
		{kind: failing, bad: silentSessions, all: openedSessions, least: 0.1, factor: 3, harmless: always},
		{kind: rejecting, bad: rejectedCalls, all: allCalls, least: 0.1, factor: 3, harmless: 0.5},
		{kind: rejecting, bad: clientErrorCalls, all: allCalls, least: 0.25, factor: 3, harmless: always},
		{kind: limiting, bad: limitedCalls, all: allCalls, least: 0.05, factor: 3},
	}

	// The longer the delay, the fewer calls it has to affect. The lowest rung raises no alert.
	for rung, least := range slices.Backward([]float64{0.5, 0.25, 0.03, 0.02, 0.01, 0.01, 0.01, 0.01}) {
		all = append(all, &measure{kind: slowing, bad: slowResponses + 1 + counter(rung), all: timedResponses, least: least, factor: 8})
	}

	return all
}

func (m *measure) of(o *outcomes) fraction { return fractionOf(min(o[m.bad], o[m.all]), o[m.all]) }

// delay returns the latency from which a measure of the kind slowing counts a response.
func (m *measure) delay() time.Duration { return lowestRung << (m.bad - slowResponses) }

// threshold returns the lowest rate that matters.
func (m *measure) threshold(usual float64) float64 {
	return max(usual+m.least, min(m.factor*usual, (1+usual)/2))
}

// raised returns the rate to test against the usual one, given an estimate. It is never 1, which would make one call conclusive.
func (m *measure) raised(usual, estimate float64) float64 {
	return min(max(estimate, m.threshold(usual)), 1-(1-usual)/20)
}

// baseline adds up the points before an onset, except for an earlier incident.
func (m *measure) baseline(before curve) fraction {
	all, run := before.total(), before.worstRun()
	incident := run.total()

	rest := all.minus(incident)
	if run.seconds() >= leastIncident && incident.rate() >= m.threshold(rest.rate()) && incident.evidenceOver(rest) >= baseEvidence {
		return rest
	}

	return all
}

// A shift is a lasting or recurring increase of a measure.
type shift struct {
	*measure
	onset int64
	// usual is the baseline. It never changes, so the shift can't become the norm.
	usual fraction
	// current covers the recent points up to the last bad one.
	current fraction
	course
}

// A course is how a shift has developed.
type course struct {
	// from is the start of the first recent point, and latest the start of the current burst.
	from, latest int64
	// lastBad is the last point at which the shift showed. recovery is the evidence that it has ended since.
	lastBad  point
	recovery float64
	// bursts is 1 for a continuous shift. pause is the longest time between two bursts.
	bursts int
	pause  int64
	// outages counts the bursts that would be significant on their own.
	outages int
	// lastCall is the end of the last point, and silence the longest time between two points.
	lastCall, silence int64
}

// usualRate estimates the baseline's rate. It is never 0 or 1, which would make one call conclusive.
func (s *shift) usualRate() float64 {
	return min(max(s.usual.plus(s.prior).rate(), 0.001), 0.9)
}

// follow updates the course from the points since the onset. It runs a CUSUM test of the usual rate against the current one.
func (s *shift) follow(c curve) {
	recent := c.after(s.onset).recent()
	if len(recent) > 1 && recent[0].start < s.onset { // the hosts have merged the onset into a longer step
		recent = recent[1:]
	}
	if len(recent) == 0 {
		return
	}

	usual := s.usualRate()
	raised := s.raised(usual, s.current.rate())
	k := course{from: recent[0].start, latest: recent[0].start, bursts: 1, lastCall: recent[0].start}
	k.lastBad = point{start: k.from, end: k.from}

	counted := false

	for _, p := range recent {
		k.silence, k.lastCall = max(k.silence, p.start-k.lastCall), p.end

		recovery := k.recovery + p.likelihood(usual) - p.likelihood(raised)
		burst := p.rate() >= s.threshold(usual) && p.evidenceAgainst(usual) >= burstEvidence
		if recovery > 0 && !burst {
			k.recovery = recovery
			continue
		}

		if pause := p.start - k.lastBad.end; burst && k.recovery >= pauseEvidence {
			k.bursts, k.pause, k.latest = k.bursts+1, max(k.pause, pause), p.start
			if counted = false; pause > maxPause || k.lastBad.calls == 0 {
				k.bursts, k.pause, k.outages = 1, 0, 0
			}
		}

		if !counted && p.bad >= leastCalls && p.evidenceOver(s.usual.plus(s.prior)) >= baseEvidence {
			k.outages, counted = k.outages+1, true
		}
		k.lastBad, k.recovery = p, 0
	}

	if s.course = k; k.lastBad.calls > 0 {
		s.current = recent[:recent.index(k.lastBad.end)].total()
	}
}

func (k *course) recurring() bool { return k.bursts >= leastBursts }

// active reports whether a shift is still going on. One that may be over must not raise an alert.
func (k *course) active(now int64) bool {
	if k.bursts > 1 {
		return k.recurring() && now-k.lastBad.end <= k.pause+momentLength
	}

	return k.lastBad.calls > 0 && k.recovery < pauseEvidence && now-k.lastCall <= max(momentLength, 2*k.silence)
}

// A search looks for a shift of one measure in one scope.
type search struct {
	*measure
	curve curve
	// reference supplies the baseline. It is the curve itself, unless the scope is compared with a wider one.
	reference curve
	// scopes is the number of scopes that could have been searched instead.
	scopes int
	// lately is the start of the points with the finest resolution.
	lately, now int64
	// repaired is when the service's last shift of this kind ended. A new one must show after that.
	repaired int64
}

// run returns an active shift and its evidence, or 0 if there is none.
func (s search) run() (shift, float64) {
	if len(s.curve) == 0 {
		return shift{}, 0
	}

	// An earlier incident can hide the onset from a search of the whole curve.
	lately := min(s.curve.index(s.lately), len(s.curve)-1)
	onsets := []int{s.curve.likeliestOnset(0, s.prior), s.curve.likeliestOnset(lately, s.prior), lately}

	// The latest burst can be a likelier onset than the first.
	overall := s.curve.total().rate()
	if i := slices.IndexFunc(s.curve[lately:], func(p point) bool { return p.evidenceAgainst(overall) >= burstEvidence }); i >= 0 {
		onsets = append(onsets, lately+i)
	}

	for i, onset := range onsets {
		if slices.Contains(onsets[:i], onset) {
			continue
		}

		found, evidence := s.test(onset)
		if evidence == 0 && found.bursts == leastBursts-1 { // two incidents, of which the second may still last
			found, evidence = s.test(s.curve.index(found.latest))
		}
		if evidence > 0 {
			return found, evidence
		}
	}

	return shift{}, 0
}

// test returns the shift that starts at a point, and its evidence, or 0 if it isn't significant, large, persistent and active.
func (s search) test(onset int) (shift, float64) {
	since := s.curve[onset:]
	before := s.reference[:s.reference.index(since[0].start)]

	found := shift{measure: s.measure, onset: since[0].start, usual: s.baseline(before), current: since.recent().total()}
	if s.prior.calls == 0 && (before.seconds() < leastBaseline || found.usual.calls < leastForMedian) {
		return found, 0
	}

	// The Bonferroni correction, for the other onsets and scopes.
	needed := baseEvidence + math.Log(float64(max(len(before), 1)*s.scopes))
	usual := found.usual.plus(s.prior)

	evidence := since.total().evidenceOver(usual)
	if evidence == 0 {
		return found, 0
	}

	found.follow(s.curve)

	// Calls don't fail independently. One restart fails hundreds, and is still one event.
	trimmed := since.recent().withoutWorstMoment(usual.rate()).withoutWorstMoment(usual.rate()).total()
	persistent := evidence >= needed && trimmed.evidenceOver(usual) >= trimmedShare*needed && trimmed.rate() >= s.threshold(usual.rate())

	// The pauses between outages dilute them, although each one is beyond doubt.
	persistent = persistent || s.kind == failing && found.outages >= leastBursts && found.current.rate() >= s.threshold(usual.rate())

	if !persistent || found.lastBad.start-found.onset < leastDuration || !found.active(s.now) || !s.harms(since.recent(), s.curve[:onset], found.usual) {
		return found, 0
	}

	// A scope with few calls needs longer to prove a recovery than the one in which the incident was followed.
	if s.repaired > found.onset && since.after(s.repaired).total().evidenceAgainst(found.usualRate()) < burstEvidence {
		return found, 0
	}

	return found, evidence
}

// harms reports whether a higher share of bad calls is more than a change in the mix of calls. before may be empty.
func (s search) harms(since, before curve, usual fraction) bool {
	bad := since.total()
	if len(before) == 0 {
		return s.prior.calls > 0 || bad.rate() >= 0.9
	}

	// If the good calls dwindle at night, the same bad ones make up a larger share.
	if bad.bad/since.seconds() < 2*usual.rate()*before.total().calls/before.seconds() {
		return false
	}
	if bad.rate() >= s.harmless {
		return true
	}

	// A scanner adds bad calls without costing any good ones.
	last := before[before.index(before[len(before)-1].end-int64(since.seconds())):]
	earlier := last.total()
	lost := (earlier.calls-earlier.bad)/last.seconds()*since.seconds() - (bad.calls - bad.bad)

	return lost >= 0.6*(bad.bad-usual.rate()*bad.calls)
}

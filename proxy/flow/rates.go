package flow

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
)

// RateTable converts counter samples to rates. Like the traffic history, it counts each request once, as its caller saw it after all
// retries. If the callers' samples are incomplete or have no Edge.Outcomes, it uses the destination's samples, plus the requests
// that callers did not forward. It is not safe for concurrent use. The zero value is ready to use.
type RateTable struct {
	processes map[string]*process
}

// process holds one proxy's two latest samples.
type process struct {
	before, now Sample
	heard       time.Time
}

// Row is one row of a RateTable. It covers the interval between the last two samples. Rates are per second.
type Row struct {
	// Source is zero when rows are grouped by destination.
	Source      spiffe.ID `json:"source,omitzero"`
	Destination spiffe.ID `json:"destination,omitzero"`
	// Requests are HTTP requests, including denied ones.
	Requests float64 `json:"requests_per_second"`
	// Success is the fraction of requests that got a non-5xx response and were not denied or rate-limited. It is nil if there were no requests.
	Success *float64 `json:"success,omitempty"`
	// The quantiles are in milliseconds, interpolated within histogram buckets. They are nil if there were no requests.
	P50 *float64 `json:"p50_ms,omitempty"`
	P95 *float64 `json:"p95_ms,omitempty"`
	P99 *float64 `json:"p99_ms,omitempty"`
	// Denied covers both requests and connections.
	Denied float64 `json:"denied_per_second"`
	// Limited is the rate of rate-limited requests.
	Limited float64 `json:"limited_per_second"`
	// Sessions is the rate of new TCP sessions, and Open is the number currently open.
	Sessions float64 `json:"tcp_sessions_per_second"`
	Open     int64   `json:"tcp_open"`
	// Sent and Received are the byte rates of TCP sessions.
	Sent     float64 `json:"bytes_sent_per_second"`
	Received float64 `json:"bytes_received_per_second"`
	ResponseQuantiles
	// ClientErrors is the rate of the applications' 4xx responses, which count toward Success.
	ClientErrors float64 `json:"client_errors_per_second,omitempty"`
	// FailedSessions is the rate of TCP sessions that couldn't be established.
	FailedSessions float64 `json:"tcp_failed_per_second,omitempty"`
	// Waiting describes the requests that have no response yet. Success doesn't cover them.
	Waiting Waiting `json:"waiting,omitzero"`
}

// Add adds a sample that arrived now.
func (t *RateTable) Add(s Sample, now time.Time) {
	key := s.Node + "\x00" + s.Session
	p := t.processes[key]
	if p == nil {
		if t.processes == nil {
			t.processes = map[string]*process{}
		}
		t.processes[key] = &process{now: s, heard: now}
		return
	}
	if s.Time.After(p.now.Time) {
		p.before, p.now, p.heard = p.now, s, now
	}
}

// Forget drops the processes that have sent no sample since the given time.
func (t *RateTable) Forget(since time.Time) {
	maps.DeleteFunc(t.processes, func(_ string, p *process) bool { return p.heard.Before(since) })
}

// Ready reports whether every process has two samples, so that all rates are available.
func (t *RateTable) Ready() bool {
	for _, p := range t.processes {
		if p.before.Time.IsZero() {
			return false
		}
	}
	return len(t.processes) > 0
}

type pair struct{ source, destination spiffe.ID }

// rates holds one side's per-second rates for a service pair.
type rates struct {
	seen                      bool
	requests, failed          float64
	unsent                    float64 // requests that this side denied or did not forward
	denied, limited           float64 // by this side
	endedDenied, endedLimited float64 // by either side
	sessions, sent, received  float64
	failedSessions            float64
	clientErrors              float64
	open                      int64
	waiting                   Waiting
	durations, responseTimes  histogram
}

// histogram holds the rate of durations in each Prometheus bucket, and in each of the much narrower bins of a Sketch.
type histogram struct {
	buckets, bins []float64
	coarse        bool // bins is incomplete, because an edge had no Outcomes
}

func (h *histogram) add(o histogram) {
	h.buckets, h.bins, h.coarse = addBuckets(h.buckets, o.buckets), addBuckets(h.bins, o.bins), h.coarse || o.coarse
}

// newRates returns the rates between two samples.
func newRates(now, before *Edge, seconds float64) rates {
	rate := func(now, before uint64) float64 {
		if now < before { // counters never decrease, so the sample is invalid
			return 0
		}
		return float64(now-before) / seconds
	}
	limited := rate(now.Limited, before.Limited)
	refused := limited + rate(now.DeniedRequests, before.DeniedRequests)
	r := rates{
		seen: true, failed: refused, unsent: refused + rate(now.Unsent, before.Unsent), denied: rate(now.Denied, before.Denied),
		sessions: rate(now.Sessions, before.Sessions), sent: rate(now.Sent, before.Sent), received: rate(now.Received, before.Received),
		open: now.Open, limited: limited, waiting: now.Waiting,
	}
	for class := range uint8(Classes) {
		n := rate(now.Requests[class], before.Requests[class])
		r.requests += n
		if (Result{Class: class}).Outcome() == OutcomeError {
			r.failed += n
		}
	}
	buckets := func(now, before []uint64) (out []float64) {
		for i, n := range now {
			old := uint64(0)
			if i < len(before) {
				old = before[i]
			}
			out = append(out, rate(n, old))
		}
		return out
	}
	r.durations.buckets, r.responseTimes.buckets = buckets(now.Durations, before.Durations), buckets(now.ResponseTimes, before.ResponseTimes)
	if now.Outcomes == nil {
		r.durations.coarse, r.responseTimes.coarse = len(now.Durations) > 0, len(now.ResponseTimes) > 0
		return r
	}
	is, was := now.Outcomes, cmp.Or(before.Outcomes, &EdgeOutcomes{})
	r.durations.bins, r.responseTimes.bins = buckets(is.Latency, was.Latency), buckets(is.ResponseTimes, was.ResponseTimes)
	r.endedDenied, r.endedLimited = rate(is.Denied, was.Denied), rate(is.Limited, was.Limited)
	r.clientErrors = max(0, rate(now.Requests[4], before.Requests[4])-r.endedDenied-r.endedLimited)
	r.failedSessions = rate(is.FailedSessions, was.FailedSessions)
	r.failed = rate(is.Errors, was.Errors) + r.endedDenied + r.endedLimited
	return r
}

func (r *rates) add(o rates) {
	r.seen = r.seen || o.seen
	r.requests += o.requests
	r.failed += o.failed
	r.unsent += o.unsent
	r.denied += o.denied
	r.limited += o.limited
	r.endedDenied += o.endedDenied
	r.endedLimited += o.endedLimited
	r.sessions += o.sessions
	r.sent += o.sent
	r.received += o.received
	r.failedSessions += o.failedSessions
	r.clientErrors += o.clientErrors
	r.open += o.open
	r.waiting.Add(o.waiting)
	r.durations.add(o.durations)
	r.responseTimes.add(o.responseTimes)
}

func addBuckets(sum, more []float64) []float64 {
	for i, n := range more {
		if i == len(sum) {
			sum = append(sum, 0)
		}
		sum[i] += n
	}
	return sum
}

// sides holds the rates that the caller's and destination's proxies report for a pair.
type sides struct{ caller, callee rates }

// once returns the rates of the pair, with each request counted once.
func (s *sides) once() rates {
	sum := s.caller
	if s.callee.seen {
		sum = s.callee
		sum.denied += s.caller.denied
		sum.limited += s.caller.limited
		sum.requests += s.caller.unsent
		sum.failed += s.caller.unsent
	}
	if s.callersComplete() {
		sum.requests, sum.failed, sum.durations = s.caller.requests, s.caller.failed, s.caller.durations
		sum.clientErrors = s.caller.clientErrors
		sum.denied, sum.limited = max(sum.denied, s.caller.endedDenied), s.caller.endedLimited
	}
	if sum.responseTimes.buckets == nil { // the destination has measured none
		sum.responseTimes = s.caller.responseTimes
	}

	// Only the callers see calls that never arrive.
	sum.failedSessions = max(s.caller.failedSessions, s.callee.failedSessions)
	if s.caller.waiting.Count > sum.waiting.Count {
		sum.waiting = s.caller.waiting
	}

	return sum
}

// callersComplete reports whether the callers' samples account for the requests that the destination served. The margin allows for
// proxies that take their samples at different times.
func (s *sides) callersComplete() bool {
	sent, served := s.caller.requests-s.caller.unsent, s.callee.requests-s.callee.failed
	return s.caller.requests > 0 && !s.caller.durations.coarse && served <= 1.1*sent+1
}

// current returns the processes that have rates. It omits a process whose last sample predates the whole interval of another one on its
// host: that process has exited, and its traffic would be counted twice.
func (t *RateTable) current() (all []*process) {
	newest := map[string]time.Time{}
	for _, p := range t.processes {
		if p.before.Time.After(newest[p.now.Node]) {
			newest[p.now.Node] = p.before.Time
		}
	}
	for _, p := range t.processes {
		if !p.before.Time.IsZero() && p.now.Time.After(newest[p.now.Node]) {
			all = append(all, p)
		}
	}
	return all
}

// Rows returns the rows, stuck and then busiest first, grouped by source and destination if byPair is set, and by destination otherwise.
func (t *RateTable) Rows(byPair bool) []Row {
	var bounds, responseBounds []float64
	pairs := map[pair]*sides{}
	for _, p := range t.current() {
		bounds = p.now.Bounds
		p.add(pairs)
		if p.now.ResponseBounds != nil {
			responseBounds = p.now.ResponseBounds
		}
	}
	rows := map[pair]*rates{}
	for key, both := range pairs {
		if !byPair {
			key.source = spiffe.ID{}
		}
		if rows[key] == nil {
			rows[key] = &rates{}
		}
		rows[key].add(both.once())
	}
	out := make([]Row, 0, len(rows))
	for key, sum := range rows {
		out = append(out, sum.row(key, bounds, responseBounds))
	}
	slices.SortFunc(out, func(a, b Row) int {
		return cmp.Or(cmp.Compare(b.Waiting.Stuck, a.Waiting.Stuck), cmp.Compare(b.Requests+b.Denied, a.Requests+a.Denied), cmp.Compare(b.Open, a.Open),
			cmp.Compare(a.Destination.String(), b.Destination.String()), cmp.Compare(a.Source.String(), b.Source.String()))
	})
	return out
}

// add adds the rates of a process to those of each pair.
func (p *process) add(pairs map[pair]*sides) {
	type key struct {
		pair
		direction Direction
	}
	before := make(map[key]*Edge, len(p.before.Edges))
	for i := range p.before.Edges {
		e := &p.before.Edges[i]
		before[key{pair{e.Source, e.Destination}, e.Direction}] = e
	}
	seconds := p.now.Time.Sub(p.before.Time).Seconds()
	for i := range p.now.Edges {
		e := &p.now.Edges[i]
		at := pair{e.Source, e.Destination}
		if pairs[at] == nil {
			pairs[at] = &sides{}
		}
		side := &pairs[at].caller
		if e.Direction == Inbound {
			side = &pairs[at].callee
		}
		side.add(newRates(e, cmp.Or(before[key{at, e.Direction}], &Edge{}), seconds))
	}
}

func (r *rates) row(key pair, bounds, responseBounds []float64) Row {
	row := Row{
		Source: key.source, Destination: key.destination, Requests: r.requests, Denied: r.denied, Sessions: r.sessions,
		Open: r.open, Sent: r.sent, Received: r.received, Limited: r.limited, FailedSessions: r.failedSessions, Waiting: r.waiting,
		ClientErrors: r.clientErrors,
	}
	if r.requests > 0 {
		row.Success = new(max(0, 1-r.failed/r.requests))
	}
	row.P50, row.P95, row.P99 = r.durations.percentiles(bounds)
	row.ResponseP50, row.ResponseP95, row.ResponseP99 = r.responseTimes.percentiles(responseBounds)
	return row
}

// percentiles returns a histogram's percentiles in milliseconds, or nil if it is empty. bounds describes its buckets.
func (h *histogram) percentiles(bounds []float64) (p50, p95, p99 *float64) {
	counts := h.buckets
	if !h.coarse {
		bounds, counts = binBounds(), make([]float64, Bins+1)
		copy(counts, h.bins)
	}
	ms := func(q float64) *float64 {
		if v, ok := Quantile(q, bounds, counts); ok {
			return new(v * 1000)
		}
		return nil
	}
	return ms(0.5), ms(0.95), ms(0.99)
}

// Quantile estimates a quantile by linear interpolation within its bucket, like Prometheus's histogram_quantile. counts has one entry
// per bucket, plus one for overflow values, which count as the last bound. ok is false if the histogram is empty.
func Quantile(q float64, bounds, counts []float64) (v float64, ok bool) {
	if len(bounds) == 0 || len(counts) != len(bounds)+1 {
		return 0, false
	}
	total := 0.0
	for _, n := range counts {
		total += n
	}
	if total <= 0 {
		return 0, false
	}
	rank, below := q*total, 0.0
	for i, n := range counts[:len(bounds)] {
		if below+n >= rank && n > 0 {
			low := 0.0
			if i > 0 {
				low = bounds[i-1]
			}
			return low + (bounds[i]-low)*(rank-below)/n, true
		}
		below += n
	}
	return bounds[len(bounds)-1], true
}

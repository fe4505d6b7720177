package tally

import (
	"cmp"
	"slices"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy/flow"
)

// pairCounts holds both sides' counts for one service pair in one step.
type pairCounts struct {
	sent     uint64 // calls counted by the callers
	served   uint64 // calls counted by the destination that gave no reason to retry
	observed bool
	// The destination's totals. failed includes rate-limited calls, which a TCP caller sees as errors.
	requests, sessions, failed uint64
	// sessionsRejected is set if the destination rejected TCP sessions, which callers may not notice.
	sessionsRejected     bool
	callers, destination tcpVolume
}

// tcpVolume is how much TCP traffic one side reported.
type tcpVolume struct{ bytes, open uint64 }

func (v *tcpVolume) add(c *flow.TCPCounts) {
	v.bytes += c.Sent + c.Received
	v.open += c.Open
}

// tcpSide returns the side whose TCP counts to use. It prefers the destination, whose response times exclude the network. The callers
// win if they saw clearly more, which means that some instances are in another mesh, are gone, or use Envoy.
func (w pairCounts) tcpSide() Side {
	c, d := w.callers, w.destination
	if !w.sessionsRejected && (c.bytes > d.bytes+d.bytes/10 || d.bytes == 0 && c.open > d.open) {
		return Sent
	}
	return Received
}

// side returns the side whose rows to use. Callers count each request once regardless of retries, and also
// see requests that never arrived. The destination's rows win if it served clearly more than the callers
// report, which means that they are in another mesh or their hosts are gone.
func (w pairCounts) side(by flow.View) Side {
	if w.sent == 0 || w.sessionsRejected || w.served > w.sent+w.sent/50 || w.observed && by == flow.ByCall {
		return Received
	}
	return Sent
}

// share returns the part of one side's row that the other side's rows don't cover, or nil to omit the row.
func (w pairCounts) share(by flow.View, side Side, v Value) *Value {
	if side != w.tcpSide() {
		v.TCP = flow.TCPCounts{}
	}

	var unseen flow.Counts
	if side == Sent {
		unseen = w.unseenErrors(by, &v.Counts)
	}

	switch {
	case side == w.side(by):
	case by != flow.ByCall || v.Calls() == 0: // keep the counts that only this side has
		v.Counts = flow.Counts{Observed: v.Observed, Injected: v.Injected, Retries: v.Retries}
		v.Add(unseen)
	case v.TCP.Empty() && unseen.Errors == 0:
		return nil
	default:
		v.Counts = unseen
	}
	return &v
}

// unseenErrors returns the errors in a row of the callers that the destination's counts can't account for.
func (w pairCounts) unseenErrors(by flow.View, row *flow.Counts) flow.Counts {
	excess := func(callers, destination uint64) uint64 { return callers - min(callers, destination) }

	// In a total, the calls that did arrive are already counted.
	requests, sessions := row.Requests, row.Sessions
	if by != flow.ByCall {
		requests, sessions = excess(requests, w.requests), excess(sessions, w.sessions)
	}

	unseen := flow.Counts{Errors: excess(row.Errors, w.failed)}
	unseen.Requests = min(requests, unseen.Errors)
	unseen.Sessions = min(sessions, unseen.Errors-unseen.Requests)

	return unseen
}

// once returns the rows of the view, with each call counted once.
func (t Table) once(by flow.View) Table {
	type pair struct {
		source, destination spiffe.ID
		time                int64
		tcp                 bool
	}
	pairOf := func(k *Key, v *Value) pair {
		if by == flow.ByTime {
			return pair{time: k.Time}
		}

		// Only this view has separate rows for sessions, so that rejected ones needn't affect how requests are counted.
		tcp := by == flow.ByCall && (v.Sessions > 0 || !v.TCP.Empty())

		return pair{source: k.Source, destination: k.Destination, tcp: tcp}
	}
	pairs := map[pair]pairCounts{}
	for k, v := range t {
		w := pairs[pairOf(&k, v)]
		switch k.Side {
		case Sent:
			w.sent += v.Calls()
			w.callers.add(&v.TCP)
		case Received:
			w.served += v.Calls() - min(v.Errors+v.Limited, v.Calls())
			w.sessionsRejected = w.sessionsRejected || v.Sessions > 0 && v.Unsuccessful() > v.Requests
			w.requests += v.Requests
			w.sessions += v.Sessions
			w.failed += v.Errors + v.Limited
			w.destination.add(&v.TCP)
			w.observed = w.observed || k.Observation.Would != ""
		default:
		}
		pairs[pairOf(&k, v)] = w
	}
	out := Table{}
	for k, v := range t {
		if n := ClientErrors(&k, v); n > 0 {
			v = new(*v)
			v.ClientErrors = n
		}
		if by != flow.ByCall {
			k.Class = 0
		}
		if k.Side == Sent || k.Side == Received {
			if v = pairs[pairOf(&k, v)].share(by, k.Side, *v); v == nil {
				continue
			}
		}
		if k.IsFromPeer() {
			k.Reason = ""
		}
		switch k.Side = 0; by {
		case flow.ByService, flow.ByInstance:
			k.Source = spiffe.ID{}
		case flow.ByTime:
			k.Call = flow.Call{}
		default:
		}
		out.Add(&k, v)
	}
	return out
}

// Report converts the responses to a question into unsorted flows. waiting holds the groups in the hosts' remarks.
func (q Question) Report(t Table, waiting ...flow.WaitingGroup) flow.Report {
	r := flow.Report{Since: q.Since, Until: q.Until, Step: q.Step, Flows: []flow.Flow{}}
	if r.Until.After(q.Now) {
		r.Until = q.Now
	}
	switch {
	case q.Group == flow.BySite:
		t = t.sites().once(q.By)
	case q.By == flow.ByCut:
		t = t.cuts().once(q.By)
	case q.Group != "":
		t, r.Inexact = q.groupRequests(t)
	default:
		t = t.once(q.By)
	}
	for at := q.Since; q.Step > 0 && q.By != flow.ByInstance && at.Before(r.Until); at = at.Add(q.Step.Std()) {
		t.Add(&Key{Time: at.Unix()}, &Value{})
	}

	waitingRows := q.groupWaiting(waiting)
	for k := range waitingRows {
		t.Add(&k, &Value{First: q.Now.Unix(), Last: q.Now.Unix()})
	}

	ended := map[Key]bool{}
	for k, v := range t {
		if q.By == flow.ByCall && v.Calls() > 0 {
			ended[Key{Call: k.Call, Observation: k.Observation}] = true
		}
	}
	for k, v := range t {
		if v.Calls() == 0 && v.TCP.Empty() && waitingRows[k].Count == 0 && ended[Key{Call: k.Call, Observation: k.Observation}] {
			continue // the same call, also seen while it was open
		}
		f := flow.Flow{
			Time: Time(k.Time), Call: k.Call, Decision: k.Decision, Observation: k.Observation, Class: int(k.Class), Node: k.Node, Instance: k.Instance,
			Counts: v.Counts, TCPCounts: v.TCP, First: Time(v.First), Last: Time(v.Last),
		}
		f.Status = int(k.Status)
		f.Cut, _ = k.Cut()
		if q.Group == flow.BySite {
			f.Site, f.Instance = k.siteResult(), ""
		}
		length := r.Until.Sub(r.Since)
		if q.Step > 0 {
			length = min(q.Step.Std(), r.Until.Sub(f.Time))
		}
		f.Rate = float64(f.Calls()) / max(length.Seconds(), 1)
		if q.Step == 0 {
			f.ActiveSeconds = ActiveTime(&r, f.First).Seconds()
		}
		f.P50, f.P95, f.P99 = percentiles(&f.Latency)
		f.ResponseP50, f.ResponseP95, f.ResponseP99 = percentiles(&f.ResponseTimes)
		f.Responses, f.Waiting = f.ResponseTimes.Count(), waitingRows[k]
		if q.By != flow.ByCut || q.Group == flow.BySite {
			f.Verdict, f.Evidence = f.Assess()
		}
		r.Flows = append(r.Flows, f)
	}
	return r
}

// minActiveTime keeps a single recent call from looking like steady traffic.
const minActiveTime = 10 * time.Second

// ActiveTime returns how much of a report's window a flow has data for. Silence after its first call is data, so the
// rate of traffic that has stopped keeps falling.
func ActiveTime(r *flow.Report, firstCall time.Time) time.Duration {
	window := max(r.Until.Sub(r.Since), time.Second)
	active := max(r.Until.Sub(firstCall), minActiveTime)

	return min(active, window).Round(time.Millisecond)
}

// percentiles returns a sketch's percentiles in milliseconds, or nil if it is empty.
func percentiles(s *flow.Sketch) (p50, p95, p99 *float64) {
	if s.Count() == 0 {
		return nil, nil, nil
	}
	ms := func(q float64) *float64 { return new(float64(s.Quantile(q).Microseconds()) / 1000) }
	return ms(0.5), ms(0.95), ms(0.99)
}

// Time converts Unix seconds to a time. 0 yields the zero time.
func Time(seconds int64) time.Time {
	if seconds == 0 {
		return time.Time{}
	}
	return time.Unix(seconds, 0).UTC()
}

// Rank sorts a report's flows and truncates them to the limit.
func (q Question) Rank(r *flow.Report) {
	weight := func(f *flow.Flow) float64 {
		switch {
		case q.Sort == "errors":
			return float64(f.Unsuccessful() + f.Waiting.Stuck)
		case q.Sort == "latency" && f.P99 != nil:
			return *f.P99
		case q.Sort == "latency" && f.ResponseP99 != nil:
			return *f.ResponseP99
		case q.Sort == "last":
			return -float64(f.Last.Unix())
		default:
			return 0
		}
	}
	slices.SortFunc(r.Flows, func(a, b flow.Flow) int {
		if order := cmp.Or(a.Time.Compare(b.Time), cmp.Compare(weight(&b), weight(&a)), cmp.Compare(b.Calls(), a.Calls())); order != 0 {
			return order
		}
		return cmp.Or(Compare(a.Call, b.Call), cmp.Compare(a.Node, b.Node), cmp.Compare(a.Instance, b.Instance),
			cmp.Compare(a.Class, b.Class), cmp.Compare(a.Status, b.Status), cmp.Compare(a.Decision, b.Decision),
			cmp.Compare(a.Site.Name, b.Site.Name), cmp.Compare(a.Site.Rejection, b.Site.Rejection),
			cmp.Compare(a.Cut.Reason, b.Cut.Reason), cmp.Compare(a.Cut.By, b.Cut.By), cmp.Compare(a.Cut.ReportedBy, b.Cut.ReportedBy))
	})
	if r.Total = len(r.Flows); q.Limit > 0 {
		r.Flows = r.Flows[:min(r.Total, q.Limit)]
	}
}

// Compare orders calls by destination, source, port and path.
func Compare(a, b flow.Call) int {
	ids := func(a, b spiffe.ID) int {
		return cmp.Or(cmp.Compare(a.Namespace, b.Namespace), cmp.Compare(a.Name, b.Name), cmp.Compare(a.TrustDomain, b.TrustDomain))
	}
	return cmp.Or(ids(a.Destination, b.Destination), ids(a.Source, b.Source), cmp.Compare(a.Port, b.Port), cmp.Compare(a.Path, b.Path),
		cmp.Compare(a.Method, b.Method), cmp.Compare(a.Upgrade, b.Upgrade))
}

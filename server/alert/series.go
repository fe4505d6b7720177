package alert

import (
	"time"

	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
)

const (
	// TrafficWindow is divided into steps.
	steps      = 6
	stepLength = TrafficWindow / steps
	// A problem is confirmed once it shows in confirmSteps steps. By then, a dead host has lost its lease and a restart is over. After
	// overdueSteps, it is reported even if its cause is still unclear.
	confirmSteps, overdueSteps = 3, 5
)

// A sample is the traffic of one period.
type sample struct {
	// calls counts requests and sessions. The other counts are subsets of it.
	calls, errors, denied, limited, injected uint64
	// clientErrors counts the 4xx responses of the application.
	clientErrors uint64
	// latency holds the durations of requests, and the response times inside TCP sessions.
	latency flow.Sketch
	// sent and received are the bytes inside TCP sessions.
	sent, received uint64
}

func (s *sample) addRow(k *tally.Key, v *tally.Value) {
	s.add(&sample{v.Calls(), v.Errors, v.Denied, v.Limited, v.Injected, tally.ClientErrors(k, v), v.TCP.ResponseTimes, v.TCP.Sent, v.TCP.Received})
	s.latency.Add(tally.ResponseTimes(k, v))
}

func (s *sample) add(o *sample) {
	s.calls += o.calls
	s.errors += o.errors
	s.denied += o.denied
	s.limited += o.limited
	s.injected += o.injected
	s.clientErrors += o.clientErrors
	s.sent += o.sent
	s.received += o.received
	s.latency.Add(o.latency)
}

// failed counts the calls that were of no use to the caller.
func (s *sample) failed() uint64 { return s.errors + s.denied + s.limited }

// slowerThan counts the responses that took at least d.
func (s *sample) slowerThan(d time.Duration) (n uint64) {
	for _, count := range s.latency.Counts[min(max(flow.Bin(d)-s.latency.First, 0), len(s.latency.Counts)):] {
		n += count
	}
	return n
}

// share returns the responses that took at least slowFrom, or the failed calls if that is zero.
func (s *sample) share(slowFrom time.Duration) fraction {
	if slowFrom == 0 {
		return fraction{float64(s.errors), float64(s.calls)}
	}
	return slowShare(s.latency, slowFrom)
}

func slowShare(latency flow.Sketch, limit time.Duration) fraction {
	return fraction{float64((&sample{latency: latency}).slowerThan(limit)), float64(latency.Count())}
}

// mean returns the mean latency.
func (s *sample) mean() time.Duration {
	var sum float64
	for i, count := range s.latency.Counts {
		bin := flow.Sketch{First: s.latency.First + i, Counts: s.latency.Counts[i : i+1]}
		sum += float64(count) * float64(bin.Quantile(0.5))
	}
	return time.Duration(sum / float64(max(s.latency.Count(), 1)))
}

func ratio(some, all uint64) float64 { return float64(some) / float64(max(all, 1)) }

// sides is a sample as each of the two proxies counted it.
type sides struct{ caller, destination sample }

func (s *sides) addRow(k *tally.Key, v *tally.Value) {
	if k.Side == tally.Received {
		s.destination.addRow(k, v)
	} else {
		s.caller.addRow(k, v)
	}
}

// experienced returns the traffic as the calling application saw it. The result shares memory with s.
func (s *sides) experienced(tcp bool) sample {
	c, d := s.caller, s.destination
	switch {
	case c.calls+c.sent+c.received == 0: // the caller is in another mesh, or uses Envoy
		return d
	case tcp && d.failed() > c.failed(): // a caller's proxy may not notice that a session is rejected
		if served := d.calls - min(d.failed(), d.calls); served < c.calls { // otherwise, retries found another instance
			c.calls, c.errors, c.denied, c.limited = d.calls, d.errors, d.denied, d.limited
		}
	}
	return c
}

// A series is the traffic of TrafficWindow, oldest step first.
type series [steps]sample

// A streak lists the steps in which an ongoing problem showed, newest first.
type streak []int

func wholeWindow() streak { return streak{5, 4, 3, 2, 1, 0} }

// lately returns the steps from which a problem's cause is judged.
func (r streak) lately() streak { return r[:min(len(r), confirmSteps)] }

// span returns all steps since the problem started, including those with too few calls to show it.
func (r streak) span() streak {
	if len(r) == 0 {
		return nil
	}
	return wholeWindow()[:steps-r[len(r)-1]]
}

func (r streak) certainty(aboveThreshold bool) certainty {
	switch {
	case len(r) < confirmSteps:
		return pending
	case aboveThreshold:
		return confirmed
	default:
		return minor
	}
}

func (s *series) sum(of streak) *sample {
	var sum sample
	for _, i := range of {
		sum.add(&s[i])
	}
	return &sum
}

// streak finds the steps in which at least the share least of the calls was bad, back to the last step that was clearly good. A step must
// also come close to the worst one, so that background noise can't turn a spike into a lasting problem.
func (s *series) streak(least float64, count func(*sample) (bad, all uint64)) (r streak) {
	var peak float64
	for i := range s {
		if bad, all := count(&s[i]); bad >= leastForMedian {
			peak = max(peak, ratio(bad, all))
		}
	}
	least = max(least, peak/5)
	missing := 0.0 // the bad calls that the problem would have caused in the good steps
	for i := steps - 1; i >= 0 && missing < leastCalls; i-- {
		if bad, all := count(&s[i]); bad > 0 && ratio(bad, all) >= least {
			r, missing = append(r, i), 0
		} else {
			missing += max(peak, least) * float64(all)
		}
	}
	return r
}

func (s *series) failing() streak {
	return s.streak(0, func(s *sample) (uint64, uint64) { return s.errors, s.calls })
}

func (s *series) slowerThan(d time.Duration, share float64) streak {
	return s.streak(share, func(s *sample) (uint64, uint64) { return s.slowerThan(d), s.latency.Count() })
}

//go:build integration

package datacenters_test

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/testutil/check"
)

const (
	// probeInterval is the time between the starts of a probe's requests, which don't wait for each other.
	probeInterval = 200 * time.Millisecond
	// steadyStreak is how many right results in a row show that a probe works.
	steadyStreak = 10
	// failbackStreak spans more than the four seconds over which traffic returns from a peer mesh.
	failbackStreak = 25
)

// result is the outcome of one request.
type result struct {
	start, end time.Time
	response   string
	err        error
}

func (r result) String() string {
	return fmt.Sprintf("at %s, after %s: response %q, error %v", r.start.Format("15:04:05.000"), r.end.Sub(r.start), r.response, r.err)
}

// disruption is a period in which some probes may fail, or fail over.
type disruption struct {
	name string
	// mayFail and mayFailOver select the probes. Nil selects none.
	mayFail, mayFailOver func(*probe) bool

	// end is zero while the disruption lasts.
	start, end time.Time
}

func (d *disruption) excuses(p *probe, r result) bool {
	if r.end.Before(d.start) || !d.end.IsZero() && r.start.After(d.end) {
		return false
	}
	if r.err != nil {
		return d.mayFail != nil && d.mayFail(p)
	}
	return p.fallback != "" && r.response == p.fallback && d.mayFailOver != nil && d.mayFailOver(p)
}

// load repeats probes, and keeps their results.
type load struct {
	t           *testing.T
	probes      []*probe
	disruptions []*disruption

	mu sync.Mutex
	// results are in the order in which the requests started. A request in flight has no end.
	results map[*probe][]result
}

// newLoad waits until each probe has worked once.
func newLoad(t *testing.T, probes []*probe) *load {
	t.Helper()

	for _, p := range probes {
		if p.want == "" {
			continue
		}
		check.Within(t, check.Timeout, p.name, func() string {
			if response, err := p.send(); response != p.want {
				return fmt.Sprintf("response %q, error %v", response, err)
			}
			return ""
		})
	}

	return &load{t: t, probes: probes, results: map[*probe][]result{}}
}

// run repeats the probes while steps runs, and then checks every result.
func (l *load) run(steps func()) {
	l.t.Helper()

	ctx, cancel := context.WithCancel(l.t.Context())
	var requests sync.WaitGroup
	defer l.verify()
	defer requests.Wait()
	defer cancel()

	for _, p := range l.probes {
		requests.Go(func() {
			for tick := time.Tick(probeInterval); ctx.Err() == nil; <-tick {
				requests.Go(func() { l.send(p) })
			}
		})
	}
	steps()
}

func (l *load) send(p *probe) {
	l.mu.Lock()
	r := result{start: time.Now()}
	index := len(l.results[p])
	l.results[p] = append(l.results[p], r)
	l.mu.Unlock()

	r.response, r.err = p.send()
	r.end = time.Now()

	l.mu.Lock()
	defer l.mu.Unlock()
	l.results[p][index] = r
}

// finishedSince returns the results of the requests that started after a time, without those in flight.
func (l *load) finishedSince(p *probe, since time.Time) []result {
	l.mu.Lock()
	defer l.mu.Unlock()

	return slices.DeleteFunc(slices.Clone(l.results[p]), func(r result) bool { return r.start.Before(since) || r.end.IsZero() })
}

// awaitStreak waits until the latest requests of a probe, all started after a time, have the wanted response.
// An empty response stands for a failure. It returns the results since that time.
func (l *load) awaitStreak(p *probe, since time.Time, want string, length int) []result {
	l.t.Helper()

	var results []result
	check.Within(l.t, check.Timeout, p.name, func() string {
		results = l.finishedSince(p, since)
		if len(results) < length {
			return "too few requests have finished"
		}

		for _, r := range results[len(results)-length:] {
			if r.err == nil && r.response != p.want && r.response != p.fallback {
				l.t.Fatalf("%s: wrong response %s", p.name, r)
			}
			if r.response != want {
				return fmt.Sprintf("want %q: %s", want, r)
			}
		}
		return ""
	})
	return results
}

// awaitSteady waits until every probe has had the right result several times in a row.
func (l *load) awaitSteady(since time.Time) {
	l.t.Helper()

	for _, p := range l.probes {
		results := l.awaitStreak(p, since, p.want, steadyStreak)

		failedOver := func(r result) bool { return p.fallback != "" && r.response == p.fallback }
		if slices.ContainsFunc(results, failedOver) {
			l.awaitStreak(p, since, p.want, failbackStreak)
		}
	}
}

// disrupt runs action, and waits until every probe works again. The disruption lasts until then.
func (l *load) disrupt(d disruption, action func()) {
	l.t.Helper()

	d.start = time.Now()
	l.disruptions = append(l.disruptions, &d)
	l.t.Log(d.start.Format("15:04:05.000"), d.name)

	action()
	l.awaitSteady(time.Now())
	l.awaitSteady(d.start) // action may have caused a failover
	d.end = time.Now()
}

// verify reports each result that is wrong, unless a disruption excuses it, and logs what each disruption cost.
func (l *load) verify() {
	l.t.Helper()

	failedCalls := map[*disruption]int{}
	failedLookups := map[*disruption]int{}
	failovers := map[*disruption]int{}
	var total, denied int

	for _, p := range l.probes {
		var wrong []result
		for _, r := range l.results[p] {
			total++
			excuse := slices.IndexFunc(l.disruptions, func(d *disruption) bool { return d.excuses(p, r) })

			switch {
			case r.err != nil && p.want == "":
				denied++
			case r.err == nil && p.want != "" && r.response == p.want:
			case excuse < 0:
				wrong = append(wrong, r)
			case r.err != nil && p.lookup:
				failedLookups[l.disruptions[excuse]]++
			case r.err != nil:
				failedCalls[l.disruptions[excuse]]++
			default:
				failovers[l.disruptions[excuse]]++
			}
		}

		if len(wrong) > 0 {
			l.t.Errorf("%s: %d results aren't %q\nfirst %s\nlast %s", p.name, len(wrong), p.want, wrong[0], wrong[len(wrong)-1])
		}
	}

	l.t.Logf("%d calls and lookups, of which %d were denied", total, denied)
	for _, d := range l.disruptions {
		l.t.Logf("%-24s %3d calls and %3d lookups failed, %3d calls failed over", d.name+":", failedCalls[d], failedLookups[d], failovers[d])
	}
}

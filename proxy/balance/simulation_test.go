package balance_test

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"sort"
	"testing"
	"time"

	"github.com/meshd/meshd/proxy/balance"
	"github.com/meshd/meshd/tests/testutil/check"
)

// service is a stand-in for instances: it says how one answers at a time of the simulation. Troubles begin at 0.
type service func(instance int, at time.Duration) (balance.Result, time.Duration)

func healthy() time.Duration { return 8*time.Millisecond + rand.N(4*time.Millisecond) }

// firstFail makes some instances fail a part of their requests at once.
func firstFail(instances int, part float64) service {
	return func(i int, at time.Duration) (balance.Result, time.Duration) {
		if i < instances && at >= 0 && rand.Float64() < part {
			return balance.Failure, 200 * time.Microsecond
		}
		return balance.Success, healthy()
	}
}

type attempt struct {
	instance    int
	at, latency time.Duration
	result      balance.Result
	change      balance.Change
}

func instances(n int) []balance.Candidate {
	out := make([]balance.Candidate, n)
	for i := range out {
		out[i] = balance.Candidate{State: new(balance.State), Name: fmt.Sprint("vm-", i, "/api")}
	}
	return out
}

func clock(at time.Duration) time.Time { return time.Unix(1_800_000_000, 0).Add(at) }

// simulate sends requests at a constant rate from -10 s on, and returns them in the order of their ends.
func (p pool) simulate(s service, rate int, until time.Duration) (ended []attempt) {
	const warmUp = 10 * time.Second

	ended = make([]attempt, 0, rate*int((warmUp+until)/time.Second+1))

	var open []attempt
	for at := -warmUp; at < until; at += time.Second / time.Duration(rate) {
		for ; len(open) > 0 && open[0].at+open[0].latency <= at; open = open[1:] {
			a := open[0]
			a.change = p.Report(a.instance, balance.Outcome{Result: a.result, Now: clock(a.at + a.latency), Latency: a.latency})
			p.candidates[a.instance].State.End()
			ended = append(ended, a)
		}
		a := attempt{at: at, instance: p.Pick(balance.Request{Now: clock(at)})}
		a.result, a.latency = s(a.instance, at)
		open = slices.Insert(open, sort.Search(len(open), func(i int) bool { return open[i].at+open[i].latency > at+a.latency }), a)
	}
	return ended
}

// shareOfFirst returns the first instance's part of the requests from a time on.
func shareOfFirst(all []attempt, from time.Duration) float64 {
	var first, n float64
	for _, a := range all {
		if a.at >= from {
			if n++; a.instance == 0 {
				first++
			}
		}
	}
	return first / n
}

// ejections returns when each instance was first ejected.
func ejections(all []attempt) map[int]time.Duration {
	out := map[int]time.Duration{}
	for _, a := range slices.Backward(all) {
		if a.change.Backoff > 0 {
			out[a.instance] = a.at + a.latency
		}
	}
	return out
}

func TestASlowInstanceDoesNotSetThe99thPercentile(t *testing.T) {
	slow := func(i int, at time.Duration) (balance.Result, time.Duration) {
		if i == 0 && at >= 0 && at < 30*time.Second {
			return balance.Success, 10 * healthy()
		}
		return balance.Success, healthy()
	}
	for _, n := range check.Quick([]int{3}, []int{2, 3, 9}) {
		for _, rate := range []int{100, 5000} {
			all := picker(instances(n)...).simulate(slow, rate, 30*time.Second)
			if share := shareOfFirst(all, 2*time.Second); share >= .01 || len(ejections(all)) > 0 {
				t.Errorf("1 of %d at %d/s gets %.4f; ejected: %v", n, rate, share, ejections(all))
			}
		}
		if share := shareOfFirst(picker(instances(n)...).simulate(slow, 1000, 40*time.Second), 35*time.Second); share < .8/float64(n) {
			t.Errorf("1 of %d gets %.3f when it has been fast again for 5 s", n, share)
		}
	}
}

func TestAFailingInstanceIsEjected(t *testing.T) {
	hangs := func(i int, at time.Duration) (balance.Result, time.Duration) {
		if i == 0 && at >= 0 {
			return balance.NoAnswer, 500 * time.Millisecond
		}
		return balance.Success, healthy()
	}
	dies := func(i int, at time.Duration) (balance.Result, time.Duration) {
		switch latency := healthy(); {
		case i > 0 || at+latency < 0:
			return balance.Success, latency
		case at < 0:
			return balance.NoAnswer, -at
		}
		return balance.Refused, time.Millisecond
	}
	for name, s := range map[string]service{"fails": firstFail(1, 1), "hangs": hangs, "dies": dies} {
		for _, algorithm := range []balance.Algorithm{balance.PeakEWMA, balance.LeastRequest, balance.RoundRobin, balance.Random} {
			for _, n := range check.Quick([]int{2, 9}, []int{2, 3, 4, 9, 200}) {
				all := newPool(instances(n), balance.Config{Algorithm: algorithm}).simulate(s, max(1000, 40*n), 6*time.Second)
				got := ejections(all)
				if at, ok := got[0]; !ok || len(got) != 1 || at > 2*time.Second || shareOfFirst(all, 2*time.Second) > .001 {
					t.Errorf("%s, 1 of %d %s: ejected %v; it gets %.4f", algorithm, n, name, got, shareOfFirst(all, 2*time.Second))
				}
			}
		}
	}
}

func TestWhoIsEjected(t *testing.T) {
	alone := instances(3)
	alone[1].Far, alone[2].Far = true, true
	tests := map[string]struct {
		candidates []balance.Candidate
		ejection   balance.Ejection
		service    service
		rate, want int
	}{
		"a request a second":     {instances(3), balance.Ejection{}, firstFail(1, 1), 1, 1},
		"by its success rate":    {instances(3), balance.Ejection{Failures: 1000}, firstFail(1, .4), 300, 1},
		"not for a few failures": {instances(3), balance.Ejection{Failures: 1000}, firstFail(1, .1), 300, 0},
		"not within the margin":  {instances(3), balance.Ejection{Failures: 1000, Margin: 60}, firstFail(1, .4), 300, 0},
		"not if that is off":     {instances(3), balance.Ejection{Disabled: true}, firstFail(1, 1), 300, 0},
		"not the only one":       {instances(1), balance.Ejection{MaxPercent: 100}, firstFail(1, 1), 300, 0},
		"one of three at most":   {instances(3), balance.Ejection{}, firstFail(2, 1), 300, 1},
		"half at most":           {instances(8), balance.Ejection{}, firstFail(5, 1), 300, 4},
		"one despite 10 percent": {instances(3), balance.Ejection{MaxPercent: 10}, firstFail(1, 1), 300, 1},
		"alone in its zone":      {alone, balance.Ejection{}, firstFail(1, 1), 300, 1},
	}
	for name, tt := range tests {
		p := newPool(tt.candidates, balance.Config{Algorithm: balance.RoundRobin, Ejection: tt.ejection})
		if got := ejections(p.simulate(tt.service, tt.rate, 20*time.Second)); len(got) != tt.want {
			t.Errorf("%s: ejected %v, want %d", name, got, tt.want)
		}
	}
}

func TestASharedFailureEjectsNobody(t *testing.T) {
	outage := func(length, latency time.Duration) service {
		return func(i int, at time.Duration) (balance.Result, time.Duration) {
			if at >= 0 && at < length+time.Duration(i%3)*100*time.Millisecond { // they don't reconnect at the same moment
				return balance.Failure, latency + rand.N(latency)
			}
			return balance.Success, healthy()
		}
	}
	for name, s := range map[string]service{
		"refuses": outage(5*time.Second, time.Millisecond), "refuses briefly": outage(time.Second, time.Millisecond),
		"times out": outage(5*time.Second, time.Second),
	} {
		for _, algorithm := range []balance.Algorithm{balance.PeakEWMA, balance.LeastRequest, balance.RoundRobin} {
			for _, n := range check.Quick([]int{3}, []int{2, 3, 9, 200}) {
				if got := ejections(newPool(instances(n), balance.Config{Algorithm: algorithm}).simulate(s, 1000, 10*time.Second)); len(got) > 0 {
					t.Errorf("the database of %d instances %s, %s: ejected %v", n, name, algorithm, got)
				}
			}
		}
	}
}

// The first answers of a partial outage can look like one bad instance by chance, so this counts how often.
func TestASharedPartialFailureRarelyEjects(t *testing.T) {
	for _, n := range check.Quick([]int{3}, []int{2, 3, 9}) {
		unlucky := 0
		for range 50 {
			unlucky += min(1, len(ejections(picker(instances(n)...).simulate(firstFail(n, .5), 300, 20*time.Second))))
		}
		if unlucky > 4 {
			t.Errorf("%d instances fail half of their requests, and in %d of 50 outages one is ejected", n, unlucky)
		}
	}
}

func TestOneFailureDoesNotStarveAnInstance(t *testing.T) {
	failed := false
	all := picker(instances(2)...).simulate(func(i int, at time.Duration) (balance.Result, time.Duration) {
		if i == 0 && at >= 0 && !failed {
			failed = true
			return balance.Failure, time.Millisecond
		}
		return balance.Success, healthy()
	}, 1000, 2*time.Second)
	if share := shareOfFirst(all, 0); share < .4 {
		t.Errorf("it gets %.3f", share)
	}
}

func TestFailuresRepelRequestsWithoutEjection(t *testing.T) {
	for _, part := range []float64{.15, .5, 1} {
		p := newPool(instances(3), balance.Config{Ejection: balance.Ejection{Disabled: true}})
		if share := shareOfFirst(p.simulate(firstFail(1, part), 1000, 30*time.Second), 2*time.Second); share > .15 {
			t.Errorf("1 of 3 fails %v of its requests, and gets %.3f of all", part, share)
		}
	}
}

func TestEqualInstancesWithUnequalRequestsShare(t *testing.T) {
	mixed := func(int, time.Duration) (balance.Result, time.Duration) {
		if rand.IntN(10) == 0 {
			return balance.Success, 20 * healthy()
		}
		return balance.Success, healthy()
	}
	if share := shareOfFirst(picker(instances(3)...).simulate(mixed, 1000, time.Minute), 0); share < .25 || share > .42 {
		t.Errorf("1 of 3 gets %.3f", share)
	}
}

// 400 callers with pools and budgets of their own make up to three attempts, while one instance after the other dies.
func TestAFleetStaysWithinTheBudget(t *testing.T) {
	const callers, seconds = 400, 40
	allowance := balance.NewAllowance(20, 10, callers)
	for _, rate := range check.Quick([]int{1}, []int{1, 25}) {
		var retries [seconds]int
		for range callers {
			p, budget, gap := picker(instances(5)...), new(balance.Budget), time.Second/time.Duration(rate)
			for at := rand.N(gap); at < seconds*time.Second; at += gap {
				budget.Deposit(clock(at))
				for tried := make([]int, 0, 3); ; retries[at/time.Second]++ {
					i := p.pick(balance.Request{Now: clock(at), Tried: tried})
					if slices.Contains(tried, i) {
						t.Fatalf("picked %d after %v", i, tried)
					}
					result, _ := firstFail(int(at/(4*time.Second)), 1)(i, at)
					p.Report(i, balance.Outcome{Result: result, Now: clock(at)})
					if tried = append(tried, i); result == balance.Success || len(tried) == 3 || !budget.Withdraw(clock(at), allowance) {
						break
					}
				}
			}
		}
		worst, allowed := 0, callers*rate*10/5+callers*2 // 20 %, and 0.2 a second for each
		for end := 10; end <= seconds; end++ {
			sum := 0
			for _, n := range retries[end-10 : end] {
				sum += n
			}
			worst = max(worst, sum)
		}
		t.Logf("%d requests in 10 s: at most %d retries, of %d that are allowed and %d that are wanted", 10*callers*rate, worst, allowed, 20*callers*rate)
		if worst > allowed || worst < allowed*9/10 {
			t.Errorf("%d retries in 10 s, want nearly %d and no more", worst, allowed)
		}
	}
}

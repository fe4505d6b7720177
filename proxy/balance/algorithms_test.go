package balance_test

import (
	"errors"
	"math"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/meshd/meshd/proxy/balance"
)

func algorithms() []balance.Algorithm {
	return []balance.Algorithm{balance.PeakEWMA, balance.LeastRequest, balance.RoundRobin, balance.Random, balance.RingHash, balance.Maglev}
}

// owners returns the names of the candidates that 20,000 keys lead to.
func (p pool) owners() []string {
	out := make([]string, 20_000)
	for key := range out {
		out[key] = p.candidates[p.pick(balance.Request{Now: clock(0), Hash: balance.Hash("user-" + strconv.Itoa(key))})].Name
	}
	return out
}

func TestEveryAlgorithm(t *testing.T) {
	for _, algorithm := range algorithms() {
		candidates := instances(5)
		candidates[0].Tier, candidates[2].Weight, candidates[3].Weight = 1, 2, 5
		ejectAt(t, candidates[4].State, clock(0))
		p, got := newPool(candidates, balance.Config{Algorithm: algorithm}), map[string]float64{}
		for _, name := range p.owners() {
			got[name] += 1. / 20_000
		}
		for i, want := range []float64{0, .125, .25, .625, 0} {
			if math.Abs(got[candidates[i].Name]-want) > want/5 {
				t.Errorf("%s: shares %.3v, want %v for instance %d", algorithm, got, want, i)
			}
		}
		r := balance.Request{Now: clock(0), Hash: 7}
		for range 6 {
			r.Tried = append(r.Tried, p.pick(r))
		}
		if slices.Sort(r.Tried[:3]); !slices.Equal(r.Tried, []int{1, 2, 3, 0, 4, balance.None}) {
			t.Errorf("%s: attempts %v, want each usable one, the stale one, the ejected one", algorithm, r.Tried)
		}
		var budget balance.Budget
		if n := testing.AllocsPerRun(100, func() {
			budget.Deposit(r.Now)
			first := p.pick(balance.Request{Now: r.Now, Hash: balance.Hash([]byte("key"))})
			p.Report(first, balance.Outcome{Now: r.Now, Result: balance.Failure})
			budget.Withdraw(r.Now, balance.Allowance{Ratio: .2})
			p.Report(p.pick(balance.Request{Now: r.Now, Tried: r.Tried[:1]}), balance.Outcome{Now: r.Now})
		}); n != 0 {
			t.Errorf("%s: a request with a retry allocates %v times", algorithm, n)
		}
		if got := newPool(nil, balance.Config{Algorithm: algorithm}).pick(r); got != balance.None {
			t.Errorf("%s picks %d of nothing", algorithm, got)
		}
	}
}

func TestEachRoundOfRoundRobinIsExact(t *testing.T) {
	for _, weights := range [][3]int{{1, 1, 1}, {1, 2, 3}, {100, 1, 20}} {
		p := newPool([]balance.Candidate{weighed(0, weights[0], false), weighed(0, weights[1], false), weighed(0, weights[2], false)},
			balance.Config{Algorithm: balance.RoundRobin})
		var got [3]int
		for range weights[0] + weights[1] + weights[2] {
			got[p.peek(nil)]++
		}
		if got != weights {
			t.Errorf("a round is %v, want %v", got, weights)
		}
	}
}

func TestKeysStayWhereTheyAre(t *testing.T) {
	for algorithm, tolerated := range map[balance.Algorithm]int{balance.RingHash: 0, balance.Maglev: 600} {
		for _, n := range []int{3, 200} {
			cfg := balance.Config{Algorithm: algorithm}
			before := newPool(instances(n), cfg).owners()
			elsewhere, ejected := instances(n), instances(n)
			slices.Reverse(elsewhere)
			elsewhere[0].Far = true
			if !slices.Equal(before, newPool(elsewhere, cfg).owners()) {
				t.Errorf("%s, %d: a caller in another zone disagrees", algorithm, n)
			}
			ejectAt(t, ejected[0].State, clock(0))
			for name, candidates := range map[string][]balance.Candidate{"left": instances(n)[1:], "is ejected": ejected} {
				moved := 0
				for key, owner := range newPool(candidates, cfg).owners() {
					if owner != before[key] && before[key] != ejected[0].Name {
						moved++
					}
				}
				if moved > tolerated {
					t.Errorf("%s: 1 of %d %s, and %d keys of the others moved", algorithm, n, name, moved)
				}
			}
		}
	}
}

func TestProportionalZones(t *testing.T) {
	for name, tt := range map[string]struct {
		near, ejected int // of 10
		callers, want float64
	}{
		"enough capacity":    {4, 0, .3, 1},
		"half of the need":   {3, 0, .6, .5},
		"all callers":        {3, 0, 1, .3},
		"one instance":       {1, 0, .05, .1},
		"no instance":        {0, 0, .5, 0},
		"one of four is out": {4, 1, .4, 3. / 9 / .4},
	} {
		candidates := instances(10)
		for i := range candidates {
			if candidates[i].Far = i >= tt.near; i < tt.ejected {
				ejectForLong(t, candidates[i].State)
			}
		}
		got := shares(t, newPool(candidates, balance.Config{Zone: balance.Zone{Callers: tt.callers}}), candidates, 40_000, 0)
		for _, share := range got[tt.near:] {
			if want := (1 - tt.want) / float64(10-tt.near); math.Abs(share-want) > .01 {
				t.Errorf("%s: shares %.3f, want %.3f for each far one", name, got, want)
			}
		}
	}
}

func TestOnlyAnInstanceThatThrottlesEverybodyLosesItsShare(t *testing.T) {
	for every, keeps := range map[int]bool{1: false, 2: true, 10: true} {
		p, picked := picker(instances(3)...), 0
		for n := range 3000 {
			o := balance.Outcome{Now: clock(time.Duration(n) * time.Millisecond), Latency: time.Millisecond}
			i := p.pick(balance.Request{Now: o.Now})
			if i == 0 {
				if picked++; picked%every == 0 {
					o.Result = balance.Throttled
				}
			}
			p.Report(i, o)
		}
		if keeps && picked < 800 || !keeps && picked > 50 {
			t.Errorf("an instance that throttles 1 in %d requests got %d of 3000", every, picked)
		}
	}
}

// concurrently returns how many of 400 calls returned true.
func concurrently(call func() bool) int64 {
	var n atomic.Int64
	var wg sync.WaitGroup
	for range 400 {
		wg.Go(func() {
			if call() {
				n.Add(1)
			}
		})
	}
	wg.Wait()
	return n.Load()
}

func TestCapOfAnInstance(t *testing.T) {
	for _, algorithm := range algorithms() {
		candidates := instances(3)
		candidates[1].Far, candidates[2].Tier = true, 1
		p, r := newPool(candidates, balance.Config{Algorithm: algorithm, Cap: 7, SoftCap: true}), balance.Request{Now: clock(0), Hash: 1}
		if n := concurrently(func() bool { return p.Pick(r) != balance.Full }); n != 14 || candidates[0].State.Outstanding() != 7 {
			t.Errorf("%s: %d requests fit, %d at the first instance", algorithm, n, candidates[0].State.Outstanding())
		}
		if got := p.pick(balance.Request{Now: r.Now, Session: true}); got < 0 {
			t.Errorf("%s: a session gets %d", algorithm, got)
		}
		ejectAt(t, candidates[0].State, r.Now)
		if soft, hard := p.pick(r), newPool(candidates, balance.Config{Algorithm: algorithm, Cap: 7}).pick(r); soft != 1 || hard != balance.Full {
			t.Errorf("%s, one is left: a soft cap gives %d, a hard one %d", algorithm, soft, hard)
		}
	}
}

func TestBudget(t *testing.T) {
	var budget balance.Budget
	concurrently(func() bool { budget.Deposit(clock(0)); return true })
	for _, step := range []struct {
		at   time.Duration
		want int64
	}{{0, 80 + 25}, {9 * time.Second, 0}, {10 * time.Second, 25}, {0, 0}, {-time.Hour, 25}} {
		if got := concurrently(func() bool { return budget.Withdraw(clock(step.at), balance.NewAllowance(20, 10, 4)) }); got != step.want {
			t.Errorf("at %v: %d retries, want %d", step.at, got, step.want)
		}
	}
}

func TestAProxyThatAcceptsDoesNotVouchForItsApplication(t *testing.T) {
	p := picker(instances(2)...)
	s := p.candidates[0].State
	for range 5 {
		p.Report(0, balance.Outcome{Result: balance.Refused, Now: clock(0)})
		s.Connected(clock(0), false)
	}
	if p.Report(0, balance.Outcome{Now: clock(time.Second), Latency: time.Minute}); !s.Ejected() {
		t.Error("it is in use after five refusals, and an answer to an older request")
	}
	if !p.Report(0, balance.Outcome{Now: clock(time.Second)}).Returned {
		t.Error("an answer did not bring it back")
	}
}

func TestAConnectTimeoutEjectsASilentEndpoint(t *testing.T) {
	silent, lively := new(balance.State), new(balance.State)
	lively.Connected(clock(time.Second/2), true)
	for _, s := range []*balance.State{silent, lively} {
		s.ConnectFailed(clock(time.Second), time.Second, errors.New("timeout"), balance.Ejection{})
	}
	if !silent.Ejected() || lively.Ejected() {
		t.Errorf("ejected: the silent one %v, the one that lost a packet %v", silent.Ejected(), lively.Ejected())
	}
}

func BenchmarkPickAndReport(b *testing.B) {
	for _, algorithm := range algorithms() {
		b.Run(string(algorithm), func(b *testing.B) {
			p, r := newPool(instances(5), balance.Config{Algorithm: algorithm}), balance.Request{Now: time.Now()}
			for b.Loop() {
				r.Hash++
				p.Report(p.pick(r), balance.Outcome{Now: r.Now, Latency: time.Millisecond})
			}
		})
	}
}

package balance_test

import (
	"cmp"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/meshd/meshd/proxy/balance"
)

// A hangScenario sends calls in round-robin order for a minute, from clients that give up after a timeout.
type hangScenario struct {
	instances         int
	timeout, interval time.Duration
	ejection          balance.Ejection
	// call returns the path of an instance's nth call, and whether the instance responds to it.
	call func(instance, n int) (path string, responds bool)

	wantHung    bool
	wantEjected int
}

func (c hangScenario) run() (hung bool, ejected int) {
	type openCall struct {
		instance int
		kind     balance.CallKind
		started  time.Duration
	}

	candidates := instances(cmp.Or(c.instances, 2))
	p := balance.NewPool(candidates, balance.Config{Algorithm: balance.RoundRobin, Ejection: c.ejection})
	timeout := cmp.Or(c.timeout, 2*time.Second)
	calls := make([]int, len(candidates))

	var open []openCall
	for at := time.Duration(0); at < time.Minute; at += cmp.Or(c.interval, 100*time.Millisecond) {
		for ; len(open) > 0 && open[0].started+timeout <= at; open = open[1:] {
			o := open[0]
			if p.Abandoned(o.instance, o.kind, clock(o.started), timeout) {
				hung = true
				p.Report(o.instance, balance.Outcome{Result: balance.NoAnswer, Now: clock(o.started + timeout), Latency: timeout})
			}
		}

		i := p.Pick(balance.Request{Now: clock(at)})
		path, responds := c.call(i, calls[i])
		kind := balance.CallKind{Exact: balance.Hash(path), Family: balance.Hash(path[:2])}
		calls[i]++

		if !responds {
			open = append(open, openCall{i, kind, at})
			continue
		}

		if candidates[i].State.Responded(clock(at)) {
			candidates[i].State.Sample(kind, time.Millisecond)
		}
		p.Report(i, balance.Outcome{Now: clock(at)})
	}

	return hung, len(slices.DeleteFunc(candidates, func(c balance.Candidate) bool { return !c.State.Ejected() }))
}

func TestHungEndpoints(t *testing.T) {
	onlyFirstResponds := func(instance, _ int) (string, bool) { return "/a", instance == 0 }

	for name, c := range map[string]hangScenario{
		"one of two":         {call: onlyFirstResponds, wantHung: true, wantEjected: 1},
		"one call at a time": {call: onlyFirstResponds, interval: 3 * time.Second, wantHung: true, wantEjected: 1},
		"three of four":      {call: onlyFirstResponds, instances: 4, wantHung: true, wantEjected: 2},
		"max_percent":        {call: onlyFirstResponds, instances: 4, ejection: balance.Ejection{MaxPercent: 25}, wantHung: true, wantEjected: 1},
		"disabled":           {call: onlyFirstResponds, ejection: balance.Ejection{Disabled: true}, wantHung: true},
		"impatient client":   {call: onlyFirstResponds, timeout: 900 * time.Millisecond},
		"paths never repeat": {call: func(i, n int) (string, bool) { return fmt.Sprint("/a/", i, n), i == 0 }, wantHung: true, wantEjected: 1},
		"all hang":           {call: func(_, n int) (string, bool) { return "/a", n < 50 }},
		"still responding":   {call: func(i, n int) (string, bool) { return "/a", i == 0 || n%5 == 0 }},
		"polls on one":       {call: func(i, _ int) (string, bool) { return []string{"/a/list", "/a/poll"}[i], i == 0 }},
		"polls with events":  {call: func(i, n int) (string, bool) { return "/poll", i == 0 && n%2 == 0 }},
	} {
		hung, ejected := c.run()
		if hung != c.wantHung || ejected != c.wantEjected {
			t.Errorf("%s: hung calls: %t, ejected: %d; want %t and %d", name, hung, ejected, c.wantHung, c.wantEjected)
		}
	}
}

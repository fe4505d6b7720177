package alert

import (
	"testing"
	"time"

	"github.com/meshd/meshd/proxy/flow"
)

func TestSlow(t *testing.T) {
	counts := func(byMillisecond map[int]uint64) *flow.Counts {
		c := &flow.Counts{}
		for ms, n := range byMillisecond {
			c.Requests += n
			c.Latency.Observe(time.Duration(ms)*time.Millisecond, n)
		}
		return c
	}
	for name, row := range map[string]struct {
		v1, v2 map[int]uint64
		slow   bool
	}{
		"slow, and so avoided":        {map[int]uint64{2: 900}, map[int]uint64{300: 3}, true},
		"a long tail":                 {map[int]uint64{2: 900}, map[int]uint64{2: 800, 400: 100}, true},
		"one slow request":            {map[int]uint64{2: 900}, map[int]uint64{900: 1}, false},
		"slower, but quick":           {map[int]uint64{1: 900}, map[int]uint64{9: 900}, false},
		"a path that is slow on both": {map[int]uint64{2: 60, 900: 40}, map[int]uint64{2: 40, 900: 60}, false},
	} {
		got, _, _ := slow(map[string]*flow.Counts{"version 1": counts(row.v1), "version 2": counts(row.v2)}, nil)
		if len(got) > 0 != row.slow || row.slow && got != "version 2" {
			t.Errorf("%s: %+v", name, got)
		}
	}
	with := func(v2 map[int]uint64) map[string]*flow.Counts {
		return map[string]*flow.Counts{"version 1": counts(map[int]uint64{2: 900}), "version 2": counts(v2)}
	}
	whole := with(map[int]uint64{2: 800, 300: 12})
	if got, _, _ := slow(whole, with(map[int]uint64{300: 12})); got != "version 2" {
		t.Errorf("it has just turned slow: %+v", got)
	}
	for calls, want := range map[uint64]string{2: "", 3: "version 2"} {
		if got, _, _ := slow(with(map[int]uint64{2: 800, 300: calls}), with(nil)); got != want {
			t.Errorf("it is avoided after %d slow calls: %+v", calls, got)
		}
	}
	if got, _, _ := slow(whole, with(map[int]uint64{2: 100, 300: 12})); got != "" {
		t.Errorf("it has paused once: %+v", got)
	}
}

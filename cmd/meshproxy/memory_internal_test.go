package meshproxy

import (
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
)

// TestCollectOnlyWhenIdle has the CPU time that is used between checks, in ms. A collection has a cost of its own.
func TestCollectOnlyWhenIdle(t *testing.T) {
	const collection = 200 * time.Millisecond
	for name, c := range map[string]struct {
		began bool // the process is new
		used  []int
		want  []bool
	}{
		"the start, whatever it took":      {began: true, used: []int{0, 3, 0, 0}, want: []bool{true, true, true, false}},
		"a start into traffic: after that": {began: true, used: []int{4000, 3, 3, 3, 3}, want: []bool{false, true, true, true, false}},
		"a burst, then silence: three passes, once": {
			used: []int{4000, 4000, 3, 3, 3, 3, 3, 3},
			want: []bool{false, false, true, true, true, false, false, false},
		},
		"the upkeep of idle connections: not again": {
			used: []int{4000, 30, 30, 30, 30, 30, 230, 30},
			want: []bool{false, true, true, true, false, false, false, false},
		},
		"busy all the time: never":         {used: []int{4000, 300, 4000, 251}, want: []bool{false, false, false, false}},
		"light, steady traffic: never":     {used: []int{60, 200, 100, 60}, want: []bool{false, false, false, false}},
		"a trickle: when it adds up":       {used: []int{20, 20, 20, 20}, want: []bool{false, false, true, true}},
		"traffic again before it was done": {used: []int{4000, 3, 4000, 3, 3, 3, 3}, want: []bool{false, true, false, true, true, true, false}},
		"nothing ever":                     {used: []int{0, 0, 0}, want: []bool{false, false, false}},
	} {
		t.Run(name, func(t *testing.T) {
			var idle idleness
			if c.began {
				idle = newIdleness()
			}
			var cpu time.Duration
			var got []bool
			for _, ms := range c.used {
				cpu += time.Duration(ms) * time.Millisecond
				due := idle.due(cpu)
				if due {
					cpu += collection
					idle.done(cpu)
				}
				got = append(got, due)
			}
			if diff := cmp.Diff(c.want, got); diff != "" {
				t.Errorf("collections (-want +got):\n%s", diff)
			}
		})
	}
}

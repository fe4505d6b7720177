package threads

import (
	"slices"
	"testing"
	"time"
)

// TestDemand plays loads on a host with eight CPUs. Each step is a sample of 200 ms.
func TestDemand(t *testing.T) {
	t.Parallel()
	type step struct {
		load          float64
		late, crowded bool
	}
	late := step{load: 0.4, late: true, crowded: true}
	for name, c := range map[string]struct {
		from  int
		steps []step
		want  []int
	}{
		"an idle process ends on one":            {8, []step{{}, {}, {}}, []int{8, 1, 1}},
		"a full thread gets all at once":         {1, []step{{load: 0.7}, {load: 0.85}}, []int{1, 8}},
		"but not on a host without room":         {1, []step{{load: 1, crowded: true}, {load: 1, crowded: true}}, []int{1, 1}},
		"unless goroutines keep waiting":         {1, []step{late, late, late, late}, []int{1, 8, 8, 8}},
		"a single delay changes nothing":         {1, []step{late, {}, late, {}}, []int{1, 1, 1, 1}},
		"the peak of the calm time decides":      {8, []step{{load: 2}, {load: 0.1}, {load: 2}}, []int{8, 4, 4}},
		"a load near the limit doesn't swing":    {1, []step{{load: 0.8}, {load: 0.9}, {load: 0.9}, {load: 0.7}, {load: 0.7}}, []int{8, 8, 2, 2, 2}},
		"a busy sample begins the calm time new": {2, []step{{}, {load: 1}, {}, {}}, []int{2, 2, 2, 1}},
	} {
		var d demand
		var got []int
		threads := c.from
		for _, step := range c.steps {
			s := sample{length: restInterval, cpu: time.Duration(step.load * float64(restInterval)), threads: threads, crowded: step.crowded}
			if step.late {
				s.late = 2 * tooLate
			}
			if threads, _ = d.next(s); threads == all {
				threads = 8
			}
			got = append(got, threads)
		}
		if !slices.Equal(got, c.want) {
			t.Errorf("%s: %v threads, want %v", name, got, c.want)
		}
	}
}

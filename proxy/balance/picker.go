package balance

import "time"

// Picker is a Pool that picks by least request, and leaves State.Begin to the caller.
type Picker struct{ pool *Pool }

// New returns a Picker.
func New(candidates []Candidate, zoneWeight int) Picker {
	return Picker{NewPool(candidates, Config{Algorithm: LeastRequest, Zone: Zone{Weight: zoneWeight}})}
}

// Pick returns the index of a candidate that is not in tried, or None.
func (p Picker) Pick(tried []int) int {
	i := p.pool.Pick(Request{Now: time.Now(), Tried: tried})
	if i >= 0 {
		p.pool.state(p.pool.sorted[i]).End()
	}
	return i
}

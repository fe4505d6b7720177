package balance

import "sync/atomic"

const (
	windowSeconds = 10
	countBits     = 22 // 4 million a second
	countMask     = 1<<countBits - 1
	secondShift   = 2 * countBits
	secondMask    = 1<<(64-secondShift) - 1

	// What can be added to a window.
	oneRequest = 1
	oneMark    = 1 << countBits
)

// window counts requests and marks (failures, or retries) over the last ten seconds. A bucket is one word that holds its second and
// both counts, so it needs neither a lock nor a timer.
type window [windowSeconds]atomic.Uint64

// bucket returns the bucket of a second, emptied if it was that of another.
func (w *window) bucket(second int64) *atomic.Uint64 {
	s := uint64(second) //nolint:gosec // only the low bits matter
	b := &w[s%windowSeconds]
	if old := b.Load(); old>>secondShift != s&secondMask {
		b.CompareAndSwap(old, s<<secondShift)
	}
	return b
}

// sum includes the next second, which another goroutine may have reached already.
func (w *window) sum(second int64) (requests, marks int) {
	for i := range w {
		if b := w[i].Load(); (uint64(second+1)-b>>secondShift)&secondMask <= windowSeconds { //nolint:gosec // as above
			requests += int(b & countMask)
			marks += int(b >> countBits & countMask)
		}
	}
	return requests, marks
}

func (w *window) clear() {
	for i := range w {
		w[i].Store(0)
	}
}

package topic

import (
	"sync/atomic"
	"time"
)

// delayBounds are the upper bounds of the buckets of Hub.Delays.
var delayBounds = [...]time.Duration{
	time.Millisecond, 5 * time.Millisecond, 10 * time.Millisecond, 25 * time.Millisecond, 50 * time.Millisecond,
	100 * time.Millisecond, 250 * time.Millisecond, 500 * time.Millisecond, time.Second, 2500 * time.Millisecond,
	5 * time.Second, 10 * time.Second,
}

// histogram counts delays by delayBounds. Its zero value is empty.
type histogram struct {
	buckets [len(delayBounds) + 1]atomic.Uint64
	sum     atomic.Int64
}

func (d *histogram) add(took time.Duration) {
	i := 0
	for i < len(delayBounds) && took > delayBounds[i] {
		i++
	}
	d.buckets[i].Add(1)
	d.sum.Add(int64(took))
}

// Delays returns the histogram of the time from a change until it was sent to an agent: cumulative counts by upper bound, the
// total count and the sum.
func (t *Hub) Delays() (buckets map[time.Duration]uint64, count uint64, sum time.Duration) {
	buckets = make(map[time.Duration]uint64, len(delayBounds))
	for i := range t.delays.buckets {
		count += t.delays.buckets[i].Load()
		if i < len(delayBounds) {
			buckets[delayBounds[i]] = count
		}
	}
	return buckets, count, time.Duration(t.delays.sum.Load())
}

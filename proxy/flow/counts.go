package flow

import (
	"math/bits"
	"time"
)

// Counts is how much traffic there was, and what became of it.
type Counts struct {
	// Requests are those of HTTP and gRPC, Sessions those of TCP. Both include the ones
	// that failed or were refused, and the counts below are parts of their sum.
	Requests uint64 `json:"requests"`
	Sessions uint64 `json:"sessions"`
	// Errors got 5xx, a status of gRPC that corresponds to it, or no answer.
	Errors uint64 `json:"errors"`
	// Denied were refused by policy, Limited by a rate limit. Neither is an error.
	Denied  uint64 `json:"denied"`
	Limited uint64 `json:"limited"`
	// Observed passed, and an intention that is not enforced would have denied them.
	Observed uint64 `json:"observed"`
	// Injected met a fault of a route or a drill. Retries are attempts beyond the first,
	// and no part of the sum. Only the callers' proxies know these two.
	Injected uint64 `json:"injected,omitempty"`
	Retries  uint64 `json:"retries,omitempty"`
	// Abandoned are attempts at an instance that the client gave up before an answer came.
	// They are no errors.
	Abandoned uint64 `json:"abandoned,omitempty"`
	// Latency is of the requests that were not refused.
	Latency Sketch `json:"-"`
}

// Calls returns the number of requests and sessions.
func (c *Counts) Calls() uint64 { return c.Requests + c.Sessions }

// Add adds o, and keeps no memory of it.
func (c *Counts) Add(o Counts) {
	c.Requests += o.Requests
	c.Sessions += o.Sessions
	c.Errors += o.Errors
	c.Denied += o.Denied
	c.Limited += o.Limited
	c.Observed += o.Observed
	c.Injected += o.Injected
	c.Retries += o.Retries
	c.Abandoned += o.Abandoned
	c.Latency.Add(o.Latency)
}

const (
	// Bins is the number of bins of a Sketch. The last one takes all from 129 s on.
	Bins = 176
	// Each doubling of a duration has 1<<binBits bins. The narrowest are 1<<unitBits ns wide.
	binBits  = 3
	unitBits = 13
)

// Sketch is a histogram of durations that adds up without loss. From 66 µs on, a bin is
// at most an eighth as wide as its values, which bounds the error of a quantile. The
// zero Sketch is empty.
type Sketch struct {
	// Counts are those of the bins from First on.
	First  int
	Counts []uint64
}

// Bin returns the bin of a duration.
func Bin(d time.Duration) int {
	units := uint64(max(d, 0)) >> unitBits
	shift := max(bits.Len64(units)-binBits-1, 0)
	return min(shift<<binBits+int(units>>shift), Bins-1) //nolint:gosec // four bits
}

// binStart returns the shortest duration of a bin.
func binStart(bin int) time.Duration {
	shift := max(bin>>binBits-1, 0)
	return time.Duration(bin-shift<<binBits) << (shift + unitBits)
}

// Observe counts a duration n times.
func (s *Sketch) Observe(d time.Duration, n uint64) {
	s.Add(Sketch{First: Bin(d), Counts: []uint64{n}})
}

// Add adds o, and keeps no memory of it.
func (s *Sketch) Add(o Sketch) {
	if len(o.Counts) == 0 {
		return
	}
	if len(s.Counts) == 0 {
		s.First = o.First
	}
	first, end := min(s.First, o.First), max(s.First+len(s.Counts), o.First+len(o.Counts))
	if end-first > len(s.Counts) {
		wider := make([]uint64, end-first)
		copy(wider[s.First-first:], s.Counts)
		s.First, s.Counts = first, wider
	}
	into := s.Counts[o.First-first:][:len(o.Counts)]
	for i, n := range o.Counts {
		into[i] += n
	}
}

// Count returns how many durations there are.
func (s *Sketch) Count() (total uint64) {
	for _, n := range s.Counts {
		total += n
	}
	return total
}

// Quantile estimates a quantile, such as 0.99, by interpolation in its bin. It is 0 for
// an empty Sketch.
func (s *Sketch) Quantile(q float64) time.Duration {
	rank := q * float64(s.Count())
	for i, count := range s.Counts {
		n := float64(count)
		if n > 0 && n >= rank {
			low, high := binStart(s.First+i), binStart(s.First+i+1)
			return low + time.Duration(float64(high-low)*rank/n)
		}
		rank -= n
	}
	return 0
}

package flow

import (
	"math/bits"
	"time"
)

// Counts holds traffic totals and their breakdown by outcome.
type Counts struct {
	// Requests counts HTTP and gRPC requests, and Sessions counts TCP sessions. Both include
	// failed and rejected calls. The counts below are subsets of their sum.
	Requests uint64 `json:"requests"`
	Sessions uint64 `json:"sessions"`
	// Errors counts calls that got a 5xx, an equivalent gRPC status, or no response.
	Errors uint64 `json:"errors"`
	// ClientErrors counts requests that got a 4xx or an equivalent gRPC status, unless they were denied or rate limited.
	ClientErrors uint64 `json:"client_errors,omitempty"`
	// Denied counts calls rejected by policy, and Limited counts rate-limited calls. Neither counts as an error.
	Denied  uint64 `json:"denied"`
	Limited uint64 `json:"limited"`
	// Observed counts allowed calls that an intention in observe mode would have denied.
	Observed uint64 `json:"observed"`
	// Injected counts calls with a fault injected by a route or a fault drill. Retries counts attempts after
	// the first, and is not part of the sum. Only the callers' proxies report these two.
	Injected uint64 `json:"injected,omitempty"`
	Retries  uint64 `json:"retries,omitempty"`
	// Abandoned counts attempts that the client canceled before the instance responded. They don't count as errors.
	Abandoned uint64 `json:"abandoned,omitempty"`
	// Latency covers the requests that were not rejected.
	Latency Sketch `json:"-"`
}

// Calls returns the number of requests and sessions.
func (c *Counts) Calls() uint64 { return c.Requests + c.Sessions }

// Add adds o to c without retaining o's memory.
func (c *Counts) Add(o Counts) {
	c.Requests += o.Requests
	c.Sessions += o.Sessions
	c.Errors += o.Errors
	c.ClientErrors += o.ClientErrors
	c.Denied += o.Denied
	c.Limited += o.Limited
	c.Observed += o.Observed
	c.Injected += o.Injected
	c.Retries += o.Retries
	c.Abandoned += o.Abandoned
	c.Latency.Add(o.Latency)
}

const (
	// Bins is the number of bins in a Sketch. The last bin holds all durations of 129 s or more.
	Bins = 176
	// Each doubling of a duration has 1<<binBits bins. The narrowest are 1<<unitBits ns wide.
	binBits  = 3
	unitBits = 13
)

// Sketch is a duration histogram that can be merged without loss. From 66 µs up, a bin is at most an eighth
// as wide as its values, which bounds the quantile error. The zero Sketch is empty.
type Sketch struct {
	// Counts holds the count of each bin, starting at bin First.
	First  int
	Counts []uint64
}

// Bin returns the bin of a duration.
func Bin(d time.Duration) int {
	units := uint64(max(d, 0)) >> unitBits
	shift := max(bits.Len64(units)-binBits-1, 0)
	return min(shift<<binBits+int(units>>shift), Bins-1) //nolint:gosec // four bits
}

// binStart returns the lower bound of a bin.
func binStart(bin int) time.Duration {
	shift := max(bin>>binBits-1, 0)
	return time.Duration(bin-shift<<binBits) << (shift + unitBits)
}

// binBounds returns the upper bounds of all bins, in seconds.
func binBounds() []float64 {
	bounds := make([]float64, Bins)
	for i := range bounds {
		bounds[i] = binStart(i + 1).Seconds()
	}
	return bounds
}

// Observe counts a duration n times.
func (s *Sketch) Observe(d time.Duration, n uint64) {
	s.Add(Sketch{First: Bin(d), Counts: []uint64{n}})
}

// Add adds o to s without retaining o's memory.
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

// Count returns the number of recorded durations.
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

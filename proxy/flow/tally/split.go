package tally

import "github.com/meshd/meshd/proxy/flow"

// TakeBefore removes the share of v that precedes a Unix time and returns it, assuming that the traffic was steady from First to Last.
// at must be after First. The two parts add up to the original exactly.
func (v *Value) TakeBefore(at int64) Value {
	at = min(at, v.Last+1)
	f := fraction{uint64(at - v.First), uint64(v.Last + 1 - v.First)} //nolint:gosec // both are positive
	part := Value{
		First: v.First, Last: at - 1,
		Counts: flow.Counts{
			Requests: f.take(&v.Requests), Sessions: f.take(&v.Sessions), Errors: f.take(&v.Errors), Denied: f.take(&v.Denied),
			Limited: f.take(&v.Limited), Observed: f.take(&v.Observed), Injected: f.take(&v.Injected), Retries: f.take(&v.Retries),
			Abandoned: f.take(&v.Abandoned), Latency: f.takeSketch(v.Latency),
		},
		TCP: flow.TCPCounts{Sent: f.take(&v.TCP.Sent), Received: f.take(&v.TCP.Received), ResponseTimes: f.takeSketch(v.TCP.ResponseTimes)},
	}
	v.First = at
	return part
}

type fraction struct{ part, whole uint64 }

// of returns the fraction of n, rounded to the nearest integer.
func (f fraction) of(n uint64) uint64 { return n/f.whole*f.part + (n%f.whole*f.part+f.whole/2)/f.whole }

func (f fraction) take(n *uint64) uint64 {
	share := f.of(*n)
	*n -= share
	return share
}

// takeSketch rounds the running total instead of each bin, so that sparse bins are shared out evenly.
func (f fraction) takeSketch(from flow.Sketch) flow.Sketch {
	part := flow.Sketch{First: from.First, Counts: make([]uint64, len(from.Counts))}
	var total uint64
	for i, n := range from.Counts {
		part.Counts[i] = f.of(total+n) - f.of(total)
		from.Counts[i] -= part.Counts[i]
		total += n
	}
	return part
}

package load

import (
	"context"
	"errors"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// The shape of a [Spike]. The loads are multiples of the measured capacity.
const (
	CapacityCallers = 16
	NormalLoad      = 0.5
	SpikeLoad       = 2.5
	// HealthyShare is the share of each second's calls that must succeed after a recovery.
	HealthyShare = 0.99
)

// Spike measures a server's capacity, overloads it, and watches it recover.
// Each call fetches SmallPath on a new connection. Unlike in a [Session], calls may fail.
type Spike struct {
	Address string
	Timeout time.Duration
	// The lengths of the phases: the capacity measurement, normal load, the spike, and normal load again.
	Calibration, Before, During, After time.Duration
	// Stable is how long calls must keep succeeding for a recovery to count. The last phase ends early once they have.
	Stable time.Duration
}

// SpikeResult is what a [Spike] has measured.
type SpikeResult struct {
	// Capacity is the successful calls per second of CapacityCallers callers that never pause.
	Capacity float64 `json:"capacity"`
	// Before is the share of successes among the calls that ended before the spike.
	Before float64 `json:"before"`
	// Goodput is the successful calls per second that ended during the spike.
	Goodput float64 `json:"goodput"`
	// Recovery is the time from the end of the spike to the end of the last second whose calls missed HealthyShare.
	Recovery time.Duration `json:"recovery"`
	// Lateness is the p99 of how late the client started its calls.
	Lateness time.Duration `json:"lateness"`
}

// spikeCall is one scheduled call. Its times count from the end of the calibration.
type spikeCall struct {
	due, started, ended time.Duration
	finished, ok        bool
}

// Run goes through all phases.
func (s Spike) Run(ctx context.Context) (SpikeResult, error) {
	capacity := s.Saturate(ctx, CapacityCallers, s.Calibration)
	if capacity == 0 {
		return SpikeResult{}, errors.New("measure the capacity: no call succeeded")
	}

	result := s.summarize(s.offer(ctx, s.schedule(capacity)))
	result.Capacity = capacity
	return result, ctx.Err()
}

// offer makes the calls on schedule until the server has recovered, and returns the ones that count.
func (s Spike) offer(ctx context.Context, calls []spikeCall) []spikeCall {
	var (
		mu      sync.Mutex // guards the calls' results
		running sync.WaitGroup
	)
	defer running.Wait()

	start := time.Now()
	nextCheck := s.Before + s.During + s.Stable
	for i := 0; i < len(calls) && ctx.Err() == nil; i++ {
		call := &calls[i]
		if call.due > nextCheck {
			nextCheck += time.Second

			mu.Lock()
			finished := calls[:slices.IndexFunc(calls, func(c spikeCall) bool { return !c.finished })]
			mu.Unlock()

			if s.hasRecovered(finished) {
				return finished
			}
		}

		time.Sleep(call.due - time.Since(start))
		running.Go(func() {
			started := time.Since(start)
			err := s.call(ctx)
			ended := time.Since(start)

			mu.Lock()
			defer mu.Unlock()
			call.started, call.ended = started, ended
			call.finished, call.ok = true, err == nil
		})
	}
	return calls
}

// hasRecovered reports whether the first calls of a schedule, which have all finished, end with a stable period after the spike.
func (s Spike) hasRecovered(finished []spikeCall) bool {
	if len(finished) == 0 {
		return false
	}

	watched := finished[len(finished)-1].due - s.Before - s.During
	return watched >= s.summarize(finished).Recovery+s.Stable
}

// Saturate lets callers call back to back, at least once each, and returns the successful calls per second.
func (s Spike) Saturate(ctx context.Context, concurrency int, duration time.Duration) float64 {
	var succeeded atomic.Int64
	var callers sync.WaitGroup
	start := time.Now()
	for range concurrency {
		callers.Go(func() {
			for more := true; more; more = ctx.Err() == nil && time.Since(start) < duration {
				if s.call(ctx) == nil {
					succeeded.Add(1)
				}
			}
		})
	}
	callers.Wait()

	return float64(succeeded.Load()) / time.Since(start).Seconds()
}

// schedule returns evenly spaced calls, which are due no matter what became of the earlier ones.
func (s Spike) schedule(capacity float64) []spikeCall {
	var calls []spikeCall
	for due := time.Duration(0); due < s.Before+s.During+s.After; {
		calls = append(calls, spikeCall{due: due})

		rate := NormalLoad * capacity
		if due >= s.Before && due < s.Before+s.During {
			rate = SpikeLoad * capacity
		}
		due += time.Duration(float64(time.Second) / rate)
	}
	return calls
}

func (s Spike) call(ctx context.Context) (err error) {
	dialer := net.Dialer{Deadline: time.Now().Add(s.Timeout), KeepAlive: -1}
	socket, err := dialer.DialContext(ctx, "tcp4", s.Address)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, socket.Close()) }()

	if err := socket.SetDeadline(dialer.Deadline); err != nil {
		return err
	}
	if _, err := socket.Write(get(SmallPath)); err != nil {
		return err
	}

	parser := conn{left: -1}
	buf := make([]byte, 512)
	for {
		n, err := socket.Read(buf)
		if err != nil {
			return err
		}
		if whole, err := parser.take(buf[:n], SmallLength); whole || err != nil {
			return err
		}
	}
}

// tally counts calls.
type tally struct{ all, succeeded float64 }

func (t *tally) add(call spikeCall) {
	t.all++
	if call.ok {
		t.succeeded++
	}
}

func (s Spike) summarize(calls []spikeCall) SpikeResult {
	spikeEnd := s.Before + s.During
	var before, during tally
	after := make([]tally, s.After/time.Second+1)
	lateness := make([]time.Duration, len(calls))

	for i, call := range calls {
		lateness[i] = call.started - call.due

		// A backlog that is served after the spike must not count as goodput during it.
		switch {
		case call.ended < s.Before:
			before.add(call)
		case call.ended < spikeEnd:
			during.add(call)
		case call.due >= spikeEnd:
			after[(call.due-spikeEnd)/time.Second].add(call)
		}
	}

	slices.Sort(lateness)
	result := SpikeResult{
		Before:   before.succeeded / max(1, before.all),
		Goodput:  during.succeeded / s.During.Seconds(),
		Lateness: lateness[len(lateness)*99/100],
	}
	for second, t := range after {
		if t.succeeded < HealthyShare*t.all {
			result.Recovery = time.Duration(second+1) * time.Second
		}
	}
	return result
}

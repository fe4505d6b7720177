package load

import (
	"slices"
	"testing"
	"time"
)

// A backlog doesn't count as goodput, and a relapse delays the recovery.
func TestSpikeSummary(t *testing.T) {
	spike := Spike{Before: 2 * time.Second, During: 4 * time.Second, After: 10 * time.Second}
	calls := spike.schedule(100)
	if want := 2*50 + 4*250 + 10*50; len(calls) != want {
		t.Fatalf("scheduled %d calls, want %d", len(calls), want)
	}

	for i := range calls {
		call := &calls[i]
		call.started, call.ended = call.due, call.due
		if call.due >= spike.Before {
			call.ended += 3 * time.Second
		}
		call.ok = call.due != 6*time.Second && call.due != 12*time.Second
	}

	want := SpikeResult{Before: 1, Goodput: 250.0 / 4, Recovery: 7 * time.Second}
	if got := spike.summarize(calls); got != want {
		t.Errorf("got %+v, want %+v", got, want)
	}
}

// A spike ends early only after a stable period, which a relapse restarts.
func TestSpikeRecovery(t *testing.T) {
	const spikeEnd = 6 * time.Second

	spike := Spike{Before: 2 * time.Second, During: 4 * time.Second, After: time.Minute, Stable: 5 * time.Second}
	calls := spike.schedule(100)
	for i := range calls {
		call := &calls[i]
		call.started, call.ended = call.due, call.due
		call.ok = call.due > spikeEnd+30*time.Second && call.due != spikeEnd+33*time.Second
	}

	for watched, want := range map[time.Duration]bool{
		-spikeEnd:        false,
		0:                false,
		20 * time.Second: false,
		38 * time.Second: false,
		40 * time.Second: true,
	} {
		finished := calls[:slices.IndexFunc(calls, func(c spikeCall) bool { return c.due >= spikeEnd+watched })]
		if got := spike.hasRecovered(finished); got != want {
			t.Errorf("%s after the spike: recovered is %t, want %t", watched, got, want)
		}
	}
}

package load

import (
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

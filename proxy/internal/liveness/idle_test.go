package liveness_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/proxy/internal/liveness"
	"github.com/meshd/meshd/proxy/sock"
)

func TestOnlyHealthyIdleLinksAreSkipped(t *testing.T) {
	for name, test := range map[string]struct {
		state  sock.AckState
		writes bool
		want   time.Duration
	}{
		"until the second probe": {want: 10 * time.Second},
		"a new write":            {writes: true},
		"unacknowledged data":    {state: sock.AckState{Queued: true}},
		"unanswered probes":      {state: sock.AckState{Probes: 2}},
	} {
		synctest.Test(t, func(t *testing.T) {
			link := newLink(newMonitor(), liveness.Path{})
			defer link.Close()

			time.Sleep(6 * time.Second)
			link.socket.set(test.state)
			link.Check(time.Now())

			if test.writes {
				link.Sending()
				link.Received()
			}

			if got := link.SkippableFor(time.Now()); got != test.want {
				t.Errorf("%s: skippable for %v, want %v", name, got, test.want)
			}
		})
	}
}

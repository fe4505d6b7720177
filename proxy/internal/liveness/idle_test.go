package liveness_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/proxy/internal/liveness"
	"github.com/meshd/meshd/proxy/sock"
)

func TestSessionLinksArePolledSlowlyUnlessSilenceMatters(t *testing.T) {
	for name, test := range map[string]struct {
		policy   liveness.Policy
		state    sock.AckState
		min, max time.Duration
	}{
		"healthy node":        {min: time.Minute, max: 2 * time.Minute},
		"stale node":          {policy: liveness.Policy{NodeDown: true}, min: 10 * time.Second, max: 10 * time.Second},
		"configured timeout":  {policy: liveness.Policy{Timeout: time.Minute}, min: 10 * time.Second, max: 10 * time.Second},
		"unacknowledged data": {state: sock.AckState{Queued: true}},
	} {
		synctest.Test(t, func(t *testing.T) {
			link := newLink(newMonitor(), liveness.Path{})
			defer link.Close()

			time.Sleep(6 * time.Second)
			link.socket.set(test.state)
			link.Check(time.Now())

			if got := link.SessionSkippableFor(time.Now(), test.policy); got < test.min || got > test.max {
				t.Errorf("%s: skippable for %v, want %v to %v", name, got, test.min, test.max)
			}
		})
	}
}

func TestKernelOutlastsASilenceThatIsNoticedLate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const (
			probes  = 25
			silence = probes * 5 * time.Second
			limit   = 2*time.Hour + 11*time.Minute
		)

		link := newLink(newMonitor(), liveness.Path{})
		defer link.Close()

		time.Sleep(10*time.Second + silence)
		link.socket.set(sock.AckState{Probes: probes})

		if !link.Check(time.Now()) || link.Lost(time.Now(), liveness.Policy{}) {
			t.Fatal("the link must be silent, but not lost")
		}

		config := link.socket.keepAlive
		if lasts := silence + time.Duration(config.Count-probes)*config.Interval; lasts < limit {
			t.Errorf("the kernel gives up after %v", lasts)
		}

		time.Sleep(limit - silence)

		if !link.Lost(time.Now(), liveness.Policy{}) {
			t.Error("the silence didn't count from its first probe")
		}
	})
}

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

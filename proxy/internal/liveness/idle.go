package liveness

import (
	"math/rand/v2"
	"time"

	"github.com/meshd/meshd/proxy/dial"
	"github.com/meshd/meshd/proxy/sock"
)

// MaxSessionPoll is the longest time between two polls of a link that carries one idle session.
const MaxSessionPoll = 2 * time.Minute

// SkippableFor returns how long Check may be skipped, provided that nothing is written without a call to Sending. It is 0 unless the
// link is idle and healthy. It takes no lock.
func (l *Link) SkippableFor(now time.Time) time.Duration {
	if l.waitingSince.Load() != 0 {
		return 0
	}

	return max(time.Duration(l.idleUntil.Load()-l.monitor.clock(now)), 0)
}

// SessionSkippableFor is SkippableFor for a link that gets no new work, because it carries one session. Its silence has no effect for
// hours, unless the policy has a Timeout or NodeDown. The result no longer applies once either is set.
func (l *Link) SessionSkippableFor(now time.Time, policy Policy) time.Duration {
	wait := l.SkippableFor(now)
	if wait == 0 || policy.NodeDown || policy.Timeout != 0 {
		return wait
	}

	return MaxSessionPoll - rand.N(MaxSessionPoll/2) //nolint:gosec // it only spreads load
}

// Wake makes SkippableFor return 0 until the next poll.
func (l *Link) Wake() {
	if l.idleUntil.Load() != 0 {
		l.idleUntil.Store(0)
	}
}

// noteIdle records the earliest time at which keepalive probes could show an idle link to be silent. l.mu must be held.
func (l *Link) noteIdle(now int64, state sock.AckState) {
	if l.Silent() || state.Queued || unanswered(state) || state.SinceData < pollInterval {
		l.Wake()
		return
	}

	// The kernel rounds long timers up, and a poll just before the deciding probe would be wasted.
	const timerSlack = time.Second

	keepAlive := dial.KeepAlive()
	untilSilent := keepAlive.Idle + (minProbes-1)*keepAlive.Interval + timerSlack - sinceHeard(state)
	l.idleUntil.Store(now + int64(untilSilent))
}

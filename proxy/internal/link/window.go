package link

import "time"

const (
	// maxAttempts limits concurrent connection attempts to one endpoint. It allows 600 connections per second at a 100 ms round trip.
	maxAttempts = 128
	// Under congestion, the limit can fall to minAttempts, plus one for each attemptSpacing of the round trip. The additional attempts
	// are only waiting for the network.
	minAttempts    = 2
	attemptSpacing = time.Millisecond
	// slowSetup is how much longer than two round trips a handshake or a channel may take, before it suggests a queue for CPU time.
	slowSetup = 150 * time.Millisecond
	// slowStreak is how many setups in a row must be slow.
	slowStreak = 3
	// congestionLifetime is how long a reduced limit lasts without new setups. A lull must not release a whole queue at once.
	congestionLifetime = 15 * time.Second
	// maxHiddenDelay is how much of the fastest setup may be distance that a TCP forwarder hides from the kernel.
	maxHiddenDelay = 400 * time.Millisecond
	// Under congestion, each slow setup starts a cooldown that is cooldownFactor times as long, up to maxCooldown.
	cooldownFactor = 10
	maxCooldown    = 4 * time.Second
)

// window is the adaptive limit on connection attempts to an endpoint. More links don't help a proxy that is short of CPU time, and
// each costs as much as several calls. The zero value allows maxAttempts. It is not safe for concurrent use.
type window struct {
	reduced      int
	reducedUntil time.Time
	lastPrompt   time.Time // when a setup last finished in time
	streak       int
	fastest      time.Duration // of all setups
	cooldownEnd  time.Time

	setups    int       // the handshakes and channels in progress
	overdueAt time.Time // when slowStreak of them will be slow, with no prompt setup in between
	roundTrip time.Duration
}

func (w *window) recentlyCongested(now time.Time) bool { return now.Before(w.reducedUntil) }

func (w *window) limit(now time.Time) int {
	if w.recentlyCongested(now) {
		return w.reduced
	}

	return maxAttempts
}

func (w *window) floor() int { return min(minAttempts+int(w.roundTrip/attemptSpacing), maxAttempts) }

func (w *window) slowAfter() time.Duration {
	return slowSetup + max(2*w.roundTrip, min(w.fastest, maxHiddenDelay))
}

// coolingDown reports whether calls should rather wait for existing links than open more.
func (w *window) coolingDown(now time.Time) bool { return now.Before(w.cooldownEnd) }

// startSetup counts a handshake or a new channel, until endSetup.
func (w *window) startSetup(now time.Time, roundTrip time.Duration) {
	w.roundTrip = roundTrip

	w.setups++
	if w.setups == slowStreak {
		w.overdueAt = now.Add(w.slowAfter())
	}
}

func (w *window) endSetup() { w.setups-- }

// overdue reports whether setups are piling up. By the time that they finish, many more would have started.
func (w *window) overdue(now time.Time) bool {
	return w.setups >= slowStreak && now.After(w.overdueAt)
}

// observe records a setup that has succeeded.
func (w *window) observe(start, now time.Time, roundTrip time.Duration) {
	w.roundTrip = roundTrip

	took := now.Sub(start)
	if w.fastest == 0 || took < w.fastest {
		w.fastest = took
	}

	if took < w.slowAfter() {
		if w.limit(now) < maxAttempts { // keep growing gradually
			w.reducedUntil = now.Add(congestionLifetime)
		}

		w.overdueAt = now.Add(w.slowAfter())
		w.lastPrompt, w.streak = now, 0
		w.cooldownEnd = time.Time{}
		w.reduced = min(w.reduced+1, maxAttempts)

		return
	}

	w.observeSlow(start, now)
}

// observeSlow records a setup that was slow, or has timed out.
func (w *window) observeSlow(start, now time.Time) {
	// A queue delays every setup, whereas a lost packet lets the others pass.
	if w.lastPrompt.After(start) {
		return
	}

	w.streak++
	if w.streak >= slowStreak {
		w.cooldownEnd = now.Add(min(cooldownFactor*now.Sub(start), maxCooldown))
		w.reduced = w.floor()
		w.reducedUntil = now.Add(congestionLifetime)
	}
}

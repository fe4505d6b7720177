package dataplane

import "time"

// DueToClose returns how many connections have a gradual close scheduled, and how many of those would be closed at the given time if
// they stayed silent until then.
func DueToClose(p *Plane, at time.Time) (scheduled, due int) {
	for _, c := range p.conns.live.All() {
		c.mu.Lock()
		if c.closing != nil {
			scheduled++
			if idle, busy := c.activityLocked(at); c.closing.wait(at, idle, busy) == 0 {
				due++
			}
		}
		c.mu.Unlock()
	}
	return scheduled, due
}

// CloseDeadlines returns the deadlines of all scheduled closes.
func CloseDeadlines(p *Plane) map[int64]bool {
	all := map[int64]bool{}
	for _, c := range p.conns.live.All() {
		c.mu.Lock()
		if c.closing != nil {
			all[c.closing.deadline.UnixNano()] = true
		}
		c.mu.Unlock()
	}
	return all
}

// AwaitLinkWrites waits for the writes that are in progress on links, because a cut isn't announced during one.
func AwaitLinkWrites(p *Plane) {
	for _, c := range p.conns.live.All() {
		if auth := c.auth(); auth != nil {
			_, _ = auth.TLS.Write(nil)
		}
	}
}

// SimulateClose returns when a session at a position in a window is closed. activity describes the session at each time since the
// window started.
func SimulateClose(window time.Duration, position float64, activity func(at time.Duration) (idle time.Duration, busy bool)) time.Duration {
	from := time.Now()
	schedule := closeWindow{reason: ReasonDraining, from: from, until: from.Add(window)}.schedule(position)
	for at := time.Duration(0); ; {
		idle, busy := activity(at)
		wait := schedule.wait(from.Add(at), idle, busy)
		if wait == 0 {
			return at
		}
		at += wait
	}
}

// BackdateRemovals moves the removals that gateway connections and streams have recorded into the past. Unlike a Sweep at a later time,
// it doesn't age certificates or idle timeouts.
func BackdateRemovals(p *Plane, by time.Duration) {
	backdate := func(left *time.Time) {
		if !left.IsZero() {
			*left = left.Add(-by)
		}
	}
	for _, c := range p.conns.live.All() {
		c.mu.Lock()
		backdate(&c.left)
		for r := c.requests; r != nil; r = r.after {
			if r.passed.Load() {
				backdate(&r.ingress.left)
			}
		}
		c.mu.Unlock()
	}
}

// SetExitPoll changes how often a stopping plane checks for applications that have exited. Call it before Drain.
func SetExitPoll(p *Plane, interval time.Duration) { p.exitPoll = interval }

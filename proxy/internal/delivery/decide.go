package delivery

import (
	"cmp"
	"time"
)

// Patience is how long a session waits while its destination accepts none. A direct connect() tries for about as long.
const Patience = 2 * time.Minute

// An Obstacle is what keeps a session from its application. If instances have different ones, the lowest counts.
type Obstacle uint8

// The obstacles.
const (
	// None means that the application has accepted the session.
	None Obstacle = iota
	// Slow means that either proxy is paused or short of CPU time. A direct connection would have been made.
	Slow
	// Backlog means that the application's accept queue is full.
	Backlog
	// Outage means that the destination is unreachable, refuses sessions, or has no instances.
	Outage
	// Final is anything that waiting must not or can't overcome, such as a denial.
	Final
)

// A Verdict is what happens to a session next.
type Verdict uint8

// The verdicts. Open returns only the first three.
const (
	// Deliver forwards the client's data.
	Deliver Verdict = iota
	// Fail resets a client that can see that, or has left nothing.
	Fail
	// Lose discards data that the client believes it has sent. It must be reported.
	Lose

	again // the client waits by itself, as it would in connect()
	hold  // the session waits for its turn in a line
)

func (v Verdict) waits() bool { return v == again || v == hold }

// blockage is the latest of a series of attempts.
type blockage struct {
	Attempt
	// since is when the series started to meet obstacles that would delay or fail a direct connect(). It is zero unless
	// the latest attempt did.
	since time.Time
}

// after returns the blockage after one more attempt.
func (b blockage) after(attempt Attempt) blockage {
	if attempt.Obstacle != Backlog && attempt.Obstacle != Outage {
		return blockage{Attempt: attempt}
	}

	return blockage{Attempt: attempt, since: cmp.Or(b.since, time.Now())}
}

// situation is everything that a verdict depends on.
type situation struct {
	Attempt

	sender Sender
	// interrupted is set once the session has been blocked, and blockedFor is for how long it is now.
	interrupted bool
	blockedFor  time.Duration
	stopping    bool
}

// decide is the only place where a session that has yet to reach its application is given up. DESIGN.md has the reasons.
func decide(s situation) Verdict {
	switch {
	case s.sender == GaveUp && s.interrupted:
		return Lose
	case s.Obstacle == None:
		return Deliver
	case s.sender == Gone:
		return Fail
	}

	hopeless := s.Obstacle == Final || s.blockedFor >= Patience

	if s.sender == Connected {
		if s.Limited || s.Obstacle == Outage {
			hopeless = s.Pause <= 0
		}

		if hopeless {
			return Fail
		}

		return again
	}

	if hopeless || s.Obstacle == Outage && (s.Roles || s.stopping) {
		return Lose
	}

	return hold
}

package delivery

import (
	"cmp"
	"time"
)

// Patience is how long a session waits while its destination accepts none. A direct connect() tries for about as long.
const Patience = 2 * time.Minute

// minOneWaySessions is how many sessions show that an application's clients are one-way senders.
const minOneWaySessions = 10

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
	// Lose discards data that the client assumes it has sent. It must be reported.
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
	// metBacklog and metOutage are set if any attempt has.
	metBacklog, metOutage bool
}

// after returns the blockage after one more attempt.
func (b blockage) after(attempt Attempt) blockage {
	b.Attempt = attempt
	b.metBacklog = b.metBacklog || attempt.Obstacle == Backlog
	b.metOutage = b.metOutage || attempt.Obstacle == Outage || attempt.Interrupted

	if attempt.Obstacle == Backlog || attempt.Obstacle == Outage {
		b.since = cmp.Or(b.since, time.Now())
	} else {
		b.since = time.Time{}
	}

	return b
}

// situation is everything that a verdict depends on.
type situation struct {
	blockage

	sender     Sender
	http       bool
	brief      bool // see Client.lingeredBriefly
	blockedFor time.Duration
	// noWaitForOutage is set if holding would delay a stop, or if backpressure can't bound it.
	noWaitForOutage bool
}

// mustNotRun reports whether the client may have retried elsewhere by now.
func (s situation) mustNotRun() bool {
	if s.sender == GaveUp && !s.preempted() {
		return s.metOutage || s.metBacklog && !s.Mute
	}

	return s.sender == OneWay && s.http && s.metOutage
}

// preempted reports whether a client that seems to have given up is a one-way sender that its host has delayed.
func (s situation) preempted() bool {
	return s.brief && !s.http && s.Mute && s.OneWaySessions >= minOneWaySessions
}

// decide says whether a session is delivered, waits or is given up. DESIGN.md has the reasons.
func decide(s situation) Verdict {
	giveUp := Fail
	if s.sender == OneWay || s.sender == GaveUp && !s.http { // an HTTP client knows that it has had no response
		giveUp = Lose
	}

	hopeless := s.Obstacle == Final || s.blockedFor >= Patience

	switch {
	case s.mustNotRun():
		return giveUp
	case s.Obstacle == None:
		return Deliver
	case s.sender == Gone:
		return giveUp
	case s.sender == Connected && (s.Limited || s.Obstacle == Outage):
		hopeless = s.Pause <= 0
	case s.sender != Connected && s.Obstacle != Slow:
		hopeless = hopeless || s.Roles || s.Obstacle == Outage && s.noWaitForOutage
	}

	switch {
	case hopeless:
		return giveUp
	case s.sender == Connected:
		return again
	default:
		return hold
	}
}

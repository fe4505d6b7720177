package balance

import (
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// Only a pool of more than largePool candidates has apertures, and only for its groups of more than twice minWidth.
	largePool = 100
	// minWidth is the minimum number of distinct candidates in an aperture.
	minWidth = 16
	// turnsPerSlot is how many picks one draw serves. A higher value saves more handshakes, but load takes longer to even out.
	turnsPerSlot = 16
	// An aperture gains a slot every growthInterval picks, faster than slots expire, until a round through them takes targetRound.
	// That is half the time for which an idle TCP link stays open.
	growthInterval = 12
	targetRound    = 15 * time.Second
	// staleAfter is when an unused slot has no connection left to reuse.
	staleAfter = time.Minute
	// A caller is busy if it makes busyPicks picks per candidate within targetRound, which keeps most of their connections open
	// anyway. Its rate is measured again after busyRecheck.
	busyPicks   = 2
	busyRecheck = time.Minute
)

// An aperture makes a quiet caller of a large group reuse its random draws, and therefore its connections. It supplies
// only the first candidate of a pick. Each slot is an ordinary weighted draw, so every candidate's expected share is unchanged.
type aperture struct {
	busyAt atomic.Int64 // Unix nanoseconds: when the caller was last found to be busy

	mu sync.Mutex // picks never wait for it
	apertureState
}

// apertureState is the part of an aperture that its mutex guards.
type apertureState struct {
	slots     []slot // a queue: the least recently used slot is first
	settled   int    // how many leading slots have had their last call evaluated
	sinceDraw int    // picks since a slot was added
	extra     int    // slots to add right away

	badStreak   int           // consecutive failed or slow calls to reused slots
	coldLatency time.Duration // moving average for calls to new slots

	busy       bool
	picks      int // since countStart
	countStart int64
}

// A slot is one reusable draw. A candidate can have several.
type slot struct {
	candidate int
	turns     int
	lastTurn  int64 // Unix nanoseconds
	success   int64 // State.lastSuccess before the last turn
	called    bool  // the candidate got the call on the last turn
	session   bool  // that call was a TCP session
	duplicate bool  // the candidate already had a slot
}

// throughAperture is like fromDraw, but takes the first candidate from the group's aperture if the caller is quiet.
func (s *search) throughAperture(g *group, t *tier) int {
	a := g.aperture
	if s.all || elapsed(a.busyAt.Load(), s.now) < busyRecheck || !a.mu.TryLock() {
		return s.fromDraw(g, t, g.first())
	}
	defer a.mu.Unlock()

	a.countPick(g, s.now)
	if a.busy {
		return s.fromDraw(g, t, g.first())
	}

	a.settle(s.Pool, s.now)

	next, reused := a.reuse(s.Pool, s.now)
	if !reused {
		next = a.newSlot(g.first())
	}

	// Long calls and sessions must not pile up on a few candidates.
	first := next.candidate
	if reused && s.state(first).Outstanding() > 0 {
		first = g.first()
	}

	picked := s.fromDraw(g, t, first)

	next.turns++
	next.lastTurn = s.now
	next.success = s.state(next.candidate).lastSuccess(s.session)
	next.called = picked == next.candidate
	next.session = s.session
	a.slots = append(a.slots, next)

	return picked
}

// countPick tracks whether the caller is too busy to benefit from the aperture.
func (a *aperture) countPick(g *group, now int64) {
	if elapsed(a.countStart, now) > targetRound {
		a.busy = a.busy && a.picks == 0 // stay open while the rate is measured again
		a.countStart = now
		a.picks = 0
	}

	a.picks++

	if max(a.picks, len(a.slots)) >= busyPicks*g.size() {
		a.busy = true
		a.busyAt.Store(now)
		a.picks = 0
		a.discardSlots()
	}
}

// reuse removes the next usable slot from the queue. It returns false if the aperture should gain a slot instead.
func (a *aperture) reuse(p *Pool, now int64) (slot, bool) {
	a.sinceDraw++

	for a.extra == 0 && a.settled > 0 && wideEnough(a.slots) {
		next := a.slots[0]

		idle := elapsed(next.lastTurn, now)
		if a.sinceDraw >= growthInterval && idle < targetRound {
			break
		}

		a.slots = slices.Delete(a.slots, 0, 1)
		a.settled--

		if next.turns < turnsPerSlot && idle < staleAfter && (!next.called || next.succeeded(p)) {
			return next, true
		}
	}

	return slot{}, false
}

// newSlot returns a slot for the caller to add to the queue.
func (a *aperture) newSlot(candidate int) slot {
	a.sinceDraw = 0
	a.extra = max(a.extra-1, 0)

	return slot{candidate: candidate, duplicate: hasSlot(a.slots, candidate)}
}

func (a *aperture) discardSlots() {
	a.slots = a.slots[:0]
	a.settled = 0
	a.badStreak = 0
}

func hasSlot(slots []slot, candidate int) bool {
	return slices.ContainsFunc(slots, func(s slot) bool { return s.candidate == candidate })
}

// wideEnough reports whether the slots are certain to have minWidth distinct candidates.
func wideEnough(slots []slot) bool {
	distinct := 0
	for i := 0; i < len(slots) && distinct < minWidth; i++ {
		if !slots[i].duplicate {
			distinct++
		}
	}

	return distinct == minWidth
}

// elapsed returns the distance between two times, so that setting the clock back doesn't prolong a wait.
func elapsed(since, now int64) time.Duration {
	return time.Duration(now - since).Abs()
}

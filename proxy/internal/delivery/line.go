package delivery

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// maxTurns is how many of a line's sessions may try their destination at once.
const maxTurns = 128

// Destination identifies the sessions that meet the same obstacles, and therefore share a line.
type Destination struct{ Listener, Source, Cluster, Subset string }

// Lines are where sessions wait whose clients have closed, in order of arrival. One session of each line keeps trying
// its destination. Each success lets one more try at once, and a miss goes back to one. Lines is safe for concurrent
// use, and the zero value is empty.
type Lines struct {
	count atomic.Int32

	mu            sync.Mutex
	byDestination map[Destination]*line
}

type line struct {
	waiting       []*place // oldest first
	trying, turns int
	latest        blockage  // of any of its sessions
	recovered     time.Time // when its latest outage was seen to be over; zero during one
}

// place is a session's place in a line. Only that session's goroutine uses it.
type place struct {
	lines       *Lines
	line        *line
	destination Destination
	since       time.Time
	turn        chan struct{} // has a value once the session may try
}

// inUse reports whether a route's destination has a line. If no line exists, it costs one atomic load.
func (ls *Lines) inUse(route Route) bool {
	if ls.count.Load() == 0 {
		return false
	}

	destination := route.Destination()

	ls.mu.Lock()
	defer ls.mu.Unlock()

	return ls.byDestination[destination] != nil
}

// join adds a session that started at the given time. Call await, and leave when the session no longer waits.
func (ls *Lines) join(destination Destination, since time.Time, latest blockage) *place {
	ls.mu.Lock()
	defer ls.mu.Unlock()

	l := ls.byDestination[destination]
	if l == nil {
		if ls.byDestination == nil {
			ls.byDestination = map[Destination]*line{}
		}

		l = &line{turns: 1, latest: latest}
		ls.byDestination[destination] = l
		ls.count.Add(1)
	}

	p := &place{lines: ls, line: l, destination: destination, since: since, turn: make(chan struct{}, 1)}
	l.insert(p)

	return p
}

func (l *line) insert(p *place) {
	index, _ := slices.BinarySearchFunc(l.waiting, p.since, func(ahead *place, since time.Time) int {
		return cmp.Or(ahead.since.Compare(since), -1)
	})
	l.waiting = slices.Insert(l.waiting, index, p)
	l.advance()
}

func (l *line) advance() {
	for len(l.waiting) > 0 && l.trying < l.turns {
		l.waiting[0].turn <- struct{}{}
		l.waiting = l.waiting[1:]
		l.trying++
	}
}

// await waits for the session's turn or the end of ctx. It returns what blocks the line, and when the line recovered from an outage.
func (p *place) await(ctx context.Context) (_ blockage, recovered time.Time) {
	select {
	case <-p.turn:
	case <-ctx.Done():
	}

	p.lines.mu.Lock()
	defer p.lines.mu.Unlock()

	return p.line.latest, p.line.recovered
}

// record notes the result of a session's turn.
func (p *place) record(attempt Attempt) {
	p.lines.mu.Lock()
	defer p.lines.mu.Unlock()

	l := p.line

	switch {
	case attempt.Obstacle == Outage:
		l.recovered = time.Time{}
	case attempt.Interrupted, attempt.Obstacle == None && l.recovered.IsZero():
		l.recovered = time.Now()
	}

	switch attempt.Obstacle {
	case None: // only the line's own pace holds up the others now
		attempt.Obstacle = Slow
		l.latest, l.turns = l.latest.after(attempt), min(l.turns+1, maxTurns)
	case Final: // it may apply to this session alone
	default:
		l.latest, l.turns = l.latest.after(attempt), 1
	}
}

// yield ends the session's turn, and puts it back in its place.
func (p *place) yield() {
	p.lines.mu.Lock()
	defer p.lines.mu.Unlock()

	p.line.trying--
	p.line.insert(p)
}

func (p *place) leave() {
	ls, l := p.lines, p.line

	ls.mu.Lock()
	defer ls.mu.Unlock()

	if index := slices.Index(l.waiting, p); index >= 0 {
		l.waiting = slices.Delete(l.waiting, index, index+1)
	} else {
		l.trying--
	}

	l.advance()

	if l.trying == 0 {
		delete(ls.byDestination, p.destination)
		ls.count.Add(-1)
	}
}

package waitq

import (
	"os"
	"runtime"
	"sync"
	"time"
)

const (
	// minBatch is how many connections start between two polls of the network if the process has no other work.
	minBatch = 8
	// startInterval is the CPU time that earns a batch another connection. It is several times what a short call costs,
	// so new connections get a share next to established ones, but their own work can't make the batches grow.
	startInterval = time.Millisecond
	// burstWindow is the time within which more than minBatch connections must arrive for pacing to start.
	burstWindow = time.Millisecond
	// maxBurst is the longest time for which pacing counts as a burst, and not as a shortage of CPU time.
	maxBurst = 500 * time.Millisecond
	// shortageLifetime spans the moments in which a listener that has stopped accepting lets the pacer run out of connections.
	shortageLifetime = 2 * maxBurst
)

// Pacer starts a burst of accepted connections in batches, one for each poll of the network. Otherwise, a proxy that is
// short of CPU time would spend all of it on starting calls, and finish none in time. Lanes take turns. The waiting
// connections have no goroutines, so they are cheap. It is safe for concurrent use.
type Pacer struct {
	// CPUTime returns the CPU time that the process has used.
	CPUTime func() time.Duration

	mu         sync.Mutex
	burstStart time.Time
	burstSize  int
	pacing     bool
	pacingFrom time.Time
	lastBehind time.Time
	queues     map[Lane]*Queue
	turns      []Lane // the keys of queues; the first is served next
}

// Admit reports whether a new connection may start at once. If it may not, pass it to Enqueue.
func (p *Pacer) Admit() bool {
	p.mu.Lock()
	defer p.mu.Unlock()

	now := time.Now()
	if now.Sub(p.burstStart) > burstWindow {
		p.burstStart, p.burstSize = now, 0
	}

	p.burstSize++

	return !p.pacing && p.burstSize <= minBatch
}

// Enqueue runs serve on a new goroutine when it is the waiter's turn.
func (p *Pacer) Enqueue(waiter *Waiter, serve func()) {
	p.mu.Lock()
	defer p.mu.Unlock()

	if p.queues == nil {
		p.queues = map[Lane]*Queue{}
	}

	lane := waiter.Lane
	if p.queues[lane] == nil {
		p.queues[lane] = &Queue{}
		p.turns = append(p.turns, lane)
	}

	waiter.StartWait()
	p.queues[lane].join(waiter, func() {
		waiter.EndWait()

		go serve()
	})

	if !p.pacing {
		p.pacing, p.pacingFrom = true, time.Now()
		go p.drain()
	}
}

// Behind reports whether connections have kept arriving faster than the process can start them.
func (p *Pacer) Behind() bool {
	p.mu.Lock()
	defer p.mu.Unlock()

	return time.Since(p.lastBehind) < shortageLifetime
}

func (p *Pacer) drain() {
	for pending := true; pending; {
		before := p.CPUTime()
		awaitPoll()

		earned := int((p.CPUTime() - before) / startInterval)
		pending = p.startBatch(max(earned, minBatch))
	}
}

// startBatch starts up to count connections, and reports whether any are left.
func (p *Pacer) startBatch(count int) bool {
	p.mu.Lock()
	defer p.mu.Unlock()

	if now := time.Now(); now.Sub(p.pacingFrom) > maxBurst {
		p.lastBehind = now
	}

	for ; count > 0 && len(p.turns) > 0; count-- {
		lane := p.turns[0]
		p.turns = p.turns[1:]

		queue := p.queues[lane]
		queue.Serve()

		if queue.Len() > 0 {
			p.turns = append(p.turns, lane)
		} else {
			delete(p.queues, lane)
		}
	}

	if len(p.turns) == 0 {
		p.pacing, p.burstSize = false, 0
	}

	return p.pacing
}

// awaitPoll returns after the runtime has polled the network, which it does when a thread runs out of work. Yielding alone would keep
// the thread busy, but has to do if there is no pipe to poll.
func awaitPoll() {
	defer runtime.Gosched() // behind the other goroutines that the poll has woken

	if runtime.GOOS == "windows" {
		return
	}

	reader, writer, err := os.Pipe()
	if err != nil {
		return
	}
	defer reader.Close() //nolint:errcheck // it carries no data
	defer writer.Close() //nolint:errcheck // likewise

	raw, err := reader.SyscallConn()
	if err != nil {
		return
	}

	signaled := false
	_ = raw.Read(func(uintptr) (done bool) { // an error only ends the wait early
		if signaled {
			return true
		}

		signaled = true
		_, err := writer.Write([]byte{0})

		return err != nil
	})
}

// Package intake paces the start of accepted connections, so that calls in progress finish before more begin.
//
// Otherwise, a proxy that is short of CPU time starts all new connections between two polls of the network. Each round of the scheduler
// then takes longer than the last, until no call finishes in time.
package intake

import (
	"os"
	"runtime"
	"sync"
	"time"

	"github.com/meshd/meshd/proxy/internal/waitq"
)

const (
	// batchSize is how many connections start between two polls of the network.
	batchSize = 8
	// burstWindow is the time within which more than a batch must arrive for pacing to start.
	burstWindow = time.Millisecond
)

// Pacer holds one listener's connections that have yet to start. They have no goroutine, so they are cheap. It is safe for concurrent
// use, and the zero value is ready.
type Pacer struct {
	mu         sync.Mutex
	burstStart time.Time
	burstSize  int
	pacing     bool
	waiting    []arrival // oldest first
	started    uint
}

type arrival struct {
	at            time.Time
	serve, refuse func()
}

// Start eventually either runs serve on a new goroutine, or calls refuse, which must not block.
func (p *Pacer) Start(serve, refuse func()) {
	p.mu.Lock()
	defer p.mu.Unlock()

	now := time.Now()
	if now.Sub(p.burstStart) > burstWindow {
		p.burstStart, p.burstSize = now, 0
	}

	p.burstSize++
	if !p.pacing && p.burstSize <= batchSize {
		go serve()
		return
	}

	if len(p.waiting) >= waitq.ShedLength && now.Sub(p.waiting[0].at) >= waitq.ShedAge {
		p.takeOldest().refuse()
	}

	p.waiting = append(p.waiting, arrival{at: now, serve: serve, refuse: refuse})
	if !p.pacing {
		p.pacing = true
		go p.drain()
	}
}

func (p *Pacer) drain() {
	awaitPoll()

	for p.startBatch(batchSize) {
		awaitPoll()
	}
}

// startBatch starts up to count connections, and reports whether any are left.
func (p *Pacer) startBatch(count int) bool {
	p.mu.Lock()
	defer p.mu.Unlock()

	for range min(count, len(p.waiting)) {
		p.started++
		if time.Since(p.waiting[0].at) < waitq.BacklogAge || p.started%waitq.OldestEvery == 0 {
			go p.takeOldest().serve()
		} else {
			go p.takeNewest().serve()
		}
	}

	if len(p.waiting) == 0 {
		p.pacing, p.waiting, p.burstSize = false, nil, 0
	}

	return p.pacing
}

func (p *Pacer) takeOldest() arrival {
	oldest := p.waiting[0]
	p.waiting[0] = arrival{}
	p.waiting = p.waiting[1:]

	return oldest
}

func (p *Pacer) takeNewest() arrival {
	last := len(p.waiting) - 1
	newest := p.waiting[last]
	p.waiting[last] = arrival{}
	p.waiting = p.waiting[:last]

	return newest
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

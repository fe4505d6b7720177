package sock

import (
	"runtime"
	"sync"
)

const (
	// readQuantum is the unit of a budget. It is just under a full read, which takes about 70 µs to forward.
	readQuantum = 60 << 10
	// bulkQuanta is how many quanta a connection must read without waiting to count as a bulk transfer.
	bulkQuanta = 4
	// pollQuanta is the number of quanta between probes if there are no small calls.
	pollQuanta = 8
	// threadedQuanta is the number of quanta between probes if the process has several threads. Another thread can usually poll
	// then, and each probe wakes it up.
	threadedQuanta = 16
)

// readBudget keeps a bulk transfer from starving other connections. The Go scheduler polls the network only when no goroutine is
// runnable, or else about every 10 ms. A copy loop whose sockets are always ready never stops being runnable, even if it calls
// runtime.Gosched, so no other connection would learn that its data has arrived.
//
// The reader therefore regularly starts a [pollProbe], and waits if the previous one hasn't finished. It never waits as
// long as some thread polls. Reset the budget to its zero value whenever a read waits for the poller anyway.
type readBudget struct {
	used     int    // bytes in the current quantum
	quanta   int    // quanta used up
	unpolled int    // quanta since the last probe
	probe    uint64 // the probe that must finish before the next check; 0 for none
	threaded bool   // cached until the next probe, because runtime.GOMAXPROCS takes the scheduler's lock
}

// beforeRead lets the poller run if the budget is used up.
func (b *readBudget) beforeRead() {
	if b.used >= readQuantum {
		b.renew()
	}
}

func (b *readBudget) renew() {
	quanta := b.used / readQuantum
	b.used = 0
	b.quanta += quanta
	b.unpolled += quanta

	shared := b.quanta >= bulkQuanta && smallCalls.recent(quanta)

	if b.pollIsDue(shared) {
		b.unpolled, b.threaded = 0, false
		b.probe = poller.next(b.probe)
	}

	if shared {
		allowPreemption()
	}
}

// pollIsDue reports whether to start a probe. Next to small calls, a single thread does so after every quantum.
func (b *readBudget) pollIsDue(shared bool) bool {
	if b.unpolled >= threadedQuanta {
		return true
	}

	if b.threaded || !shared && b.unpolled < pollQuanta {
		return false
	}

	b.threaded = runtime.GOMAXPROCS(0) > 1

	return !b.threaded
}

// poller probes the runtime's network poller, of which there is one per process.
var poller = newPollProbe()

// pollProbe detects when the network poller has run. A probe is a short-lived goroutine that only the poller can wake. Probes are
// numbered from 1, and one runs at a time, on behalf of all connections.
type pollProbe struct {
	runFunc func()    // p.run, allocated once
	event   pollEvent // only the running probe uses it

	mu                sync.Mutex
	started, finished uint64
	done              sync.Cond // finished has changed
}

func newPollProbe() *pollProbe {
	p := &pollProbe{}
	p.runFunc, p.done.L = p.run, &p.mu
	return p
}

// next blocks until the probe numbered previous has finished. It then starts another, unless one is running, and returns its number.
func (p *pollProbe) next(previous uint64) uint64 {
	p.mu.Lock()
	defer p.mu.Unlock()
	for p.finished < previous {
		p.done.Wait()
	}
	if p.started == p.finished {
		p.started++
		go p.runFunc()
	}
	return p.started
}

func (p *pollProbe) run() {
	p.event.roundTrip()
	runtime.Gosched() // the other goroutines that this poll woke go ahead of the bulk transfers
	p.mu.Lock()
	defer p.mu.Unlock()
	p.finished++
	p.done.Broadcast()
}

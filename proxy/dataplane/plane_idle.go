package dataplane

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/proxy"
)

// idleAfter is how many consecutive sweeps must find nothing to do before the plane is idle. That leaves the agent time to fetch the
// counts of the last connection.
const idleAfter = 3

// activity tracks whether the plane is active or idle, so that periodic work can pause. See agent/DESIGN.md. Create it with newActivity.
type activity struct {
	touched atomic.Bool // since the last sweep

	mu     sync.Mutex
	quiet  int           // consecutive sweeps with nothing to do; idleAfter means idle
	active chan struct{} // closed unless the plane is idle
}

func newActivity() *activity { return &activity{quiet: idleAfter, active: make(chan struct{})} }

// touch makes the plane active. After the first call between two sweeps, it is a single atomic load.
func (a *activity) touch() {
	if a.touched.Load() {
		return
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	a.touched.Store(true)
	a.wakeLocked()
}

func (a *activity) wakeLocked() {
	if a.quiet == idleAfter {
		close(a.active)
	}
	a.quiet = 0
}

// swept records whether a sweep found anything to do, and reports whether the plane is idle. If it is, the channel is closed when
// that ends.
func (a *activity) swept(busy bool) (active <-chan struct{}, idle bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	switch {
	case a.touched.Swap(false) || busy:
		a.wakeLocked()
	case a.quiet < idleAfter:
		if a.quiet++; a.quiet == idleAfter {
			a.active = make(chan struct{})
		}
	}
	return a.active, a.quiet == idleAfter
}

// Active returns a channel that is closed once the plane is active, which it may already be. The plane becomes active when it
// accepts a connection or applies a plan, and idle a few seconds after its last connection has closed.
func (p *Plane) Active() <-chan struct{} {
	p.activity.mu.Lock()
	defer p.activity.mu.Unlock()
	return p.activity.active
}

// runSweeps sweeps until ctx is done: every sweepInterval, or every changes.IdleInterval while the plane is idle.
func (p *Plane) runSweeps(ctx context.Context) {
	meter := p.telemetry.flows.meter
	ticker := time.NewTicker(sweepInterval)
	defer ticker.Stop()
	due, woken := ticker.C, (<-chan struct{})(nil)
	p.activity.touch()
	for {
		select {
		case <-ctx.Done():
			return
		case <-woken:
		case now := <-due:
			p.sweep(ctx, now)
			if p.sweeps.Load()%openEvery == 0 {
				p.telemetry.flows.countOpen(&p.conns)
			}
			p.pipes.Trim()
			if active, idle := p.activity.swept(p.busy()); idle {
				meter.Pause(time.Now())
				ticker.Stop()
				due, woken = changes.Beat(changes.IdleInterval), active
				continue
			}
		}
		if woken != nil {
			meter.Resume(time.Now())
			ticker.Reset(sweepInterval)
			due, woken = ticker.C, nil
		}
		meter.Tick(time.Now())
	}
}

// busy reports whether anything has a deadline that sweeps enforce, or whether traffic could start without a new connection being accepted.
func (p *Plane) busy() bool {
	if p.Left()+p.conns.live.Len()+p.conns.dialed.Len()+p.conns.external.Len()+p.conns.idleLinks.Len() > 0 || p.listeners.anyUDP() {
		return true
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	s := p.plan.current()
	if p.swap.Needed(&s.config) || p.outages.pending {
		return true
	}

	return len(s.departures)+len(s.pending) > 0 || slices.ContainsFunc(s.config.Peers, func(peer proxy.Peer) bool { return peer.Link != nil })
}

// anyUDP reports whether any listener receives datagrams.
func (ls *listeners) anyUDP() bool {
	ls.mu.Lock()
	defer ls.mu.Unlock()
	for _, l := range ls.byName {
		if _, udp := l.ln.(datagramSocket); udp {
			return true
		}
	}
	return false
}

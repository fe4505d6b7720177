package multiplex

import (
	"context"
	"runtime"
	"sync"
	"sync/atomic"
)

// MaxSmall is the largest body for which multiplexing pays off. Beyond it, the additional copies cost more than the system calls that
// they save.
const MaxSmall = 32 << 10

const (
	// minInFlight is how many requests an endpoint must have in flight before it is worth probing for a queue.
	minInFlight = 4
	// One in slowProbe of those requests probes, or one in fastProbe while the score is positive.
	slowProbe = 16
	fastProbe = 4
	// maxProbed caps the batch that one probe can report, so that a single burst doesn't start packing.
	maxProbed = 5

	// Packing starts when the score reaches startScore, and stops when it is back at 0. maxScore bounds how long that takes.
	startScore = 16
	maxScore   = 64
	// bytesPerPoint converts large responses to negative points.
	bytesPerPoint = 4 << 10
)

// demand decides whether the requests to one endpoint should be packed onto one link. That pays off only if they queue in this process, so
// that one write can carry several. The number of requests in flight doesn't show that, because a slow application has many in flight
// that never meet. The zero value doesn't pack.
//
// The score follows requests rather than time, so it needs no timer, and survives pauses in the traffic.
type demand struct {
	packing    atomic.Bool
	candidates atomic.Uint32 // requests that found at least minInFlight in flight while not packing
	score      atomic.Int64  // mu serializes writes

	mu sync.Mutex
}

// candidate counts a request that might be queuing, and reports whether it should probe.
func (d *demand) candidate() bool {
	n := d.candidates.Add(1)
	return n%slowProbe == 0 || n%fastProbe == 0 && d.score.Load() > 0
}

// probe measures the batch that one link would get. Like the link's writer, it yields, and counts the requests that arrive in
// the meantime.
func (d *demand) probe() {
	n := d.candidates.Load()
	runtime.Gosched()
	// Having to start a link is a cost, so a probe needs two other requests to earn points.
	d.add(points(min(int64(d.candidates.Load()-n)+1, maxProbed)) - 1)
}

// points scores a batch. Packing breaks even at one and a half messages per write.
func points(batch int64) int64 { return 2*batch - 3 }

func (d *demand) add(n int64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	score := min(max(d.score.Load()+n, 0), maxScore)
	d.score.Store(score)
	if score == 0 || score >= startScore {
		d.packing.Store(score > 0)
	}
}

// TakePacked returns an idle channel of the group's oldest link if requests are queuing, and otherwise nil. It never waits for the
// network, but may yield to other goroutines. Call Release or Close on the channel afterward.
func (g *Group) TakePacked() *Channel {
	if !g.demand.packing.Load() {
		if g.cfg.InFlight() >= minInFlight && g.demand.candidate() && !g.pause.running() {
			g.demand.probe()
		}

		return nil
	}

	m := g.packedMember()

	switch {
	case g.pause.running():
		g.demand.add(-maxScore)
	case m == nil:
		g.dialInBackground()
	case m.link.Load() != nil:
		// Spare channels would bypass the limit that calls queue for, and add to the load of a destination that is already slow.
		return m.link.Load().caller.take(g.cfg.Queued() == 0)
	}

	return nil
}

// packedMember returns the link that gets the requests while they queue, or nil if the group has no link.
func (g *Group) packedMember() *member {
	members := g.list()
	if len(members) == 0 {
		return nil
	}

	return members[0]
}

// dialInBackground starts the group's first link.
func (g *Group) dialInBackground() {
	g.mu.Lock()
	defer g.mu.Unlock()

	if g.closed || len(g.list()) > 0 {
		return
	}

	ctx, cancel := context.WithCancel(context.Background())
	g.cancelDial = cancel
	seat := g.addMember()

	go func() {
		defer cancel()

		seat.Leave(g.cfg.Dial(ctx, seat))
	}()
}

// flushed records a write to the link that carried the given number of messages.
func (m *member) flushed(messages int) {
	g := m.group
	if g.demand.packing.Load() && g.packedMember() == m {
		g.demand.add(points(int64(messages)))
	}
}

// NoteLarge records bytes of a response that is larger than MaxSmall. A group can't predict the size of a response, so it stops
// packing if such responses are common.
func (g *Group) NoteLarge(bytes int64) {
	g.cfg.Bulk.Note(bytes)

	if g.demand.score.Load() > 0 {
		g.demand.add(-bytes / bytesPerPoint)
	}
}

// Pack starts packing as if requests had queued. Packing stops again if they don't.
func (g *Group) Pack() { g.demand.add(maxScore) }

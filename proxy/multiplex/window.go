package multiplex

import (
	"time"

	"github.com/meshd/meshd/proxy/sock"
)

const (
	// growthFactor makes a window open faster than TCP's slow start does.
	growthFactor = 4
	// A window may grow to windowPerMicrosecond of the round trip, which is 32 Gbit/s, and to nearWindow on any path.
	windowPerMicrosecond = 4000
	nearWindow           = 2 << 20
	// linkGrowth limits how much the windows of one link may grow in total. The budget does the same for all links.
	linkGrowth = 16 << 20
	// refundInterval is how often a sender returns the credit that it isn't using.
	refundInterval = time.Second
)

// windows sizes the windows of a multiplexed link's channels. The link's lock guards it.
type windows struct {
	link    *Link
	budget  *sock.MemoryBudget
	largest int // for this path
	growth  int // the total beyond initialWindow
	grown   int // the channels that have a part of growth

	refundTimer *time.Timer // nil unless a channel may have more than its initial credit
}

func newWindows(l *Link, budget *sock.MemoryBudget) windows {
	stats, _ := l.conn.PathStats()
	forPath := min(stats.MinRTT.Microseconds()*windowPerMicrosecond, maxWindow)

	return windows{link: l, budget: budget, largest: max(int(forPath), nearWindow)}
}

// noteRead returns credit after a read of n bytes if enough has accumulated, and resizes the window of a transfer.
func (w *windows) noteRead(c *Channel, n int) {
	// Writes also return credit, so consumed alone would miss a transfer in both directions.
	if n >= minBulkRead {
		c.transferred += n
	}

	if max(c.consumed, c.transferred) < max(c.window/4, initialWindow/2) {
		return
	}

	c.transferred = 0
	if c.purpose.Session || c.run > MaxSmall {
		w.resize(c)
	}

	c.sendCredit()
}

// resize moves a window toward its fair share. It grows only while its reader keeps up.
func (w *windows) resize(c *Channel) {
	share := min(w.largest, initialWindow+linkGrowth/(w.grown+1))

	switch {
	case c.window > share:
		w.withhold(c, c.window-share)
	case c.in.size < c.window/2:
		more := w.budget.Take(min(c.window*(growthFactor-1), share-c.window, linkGrowth-w.growth))
		if more > 0 && c.window == initialWindow {
			w.grown++
		}

		w.growth += more
		c.window += more
		c.consumed += more
	}
}

// withhold shrinks a window by up to limit, by keeping credit that it would otherwise return.
func (w *windows) withhold(c *Channel, limit int) {
	less := min(c.consumed, limit)
	c.consumed -= less
	w.shrink(c, less)
}

func (w *windows) shrink(c *Channel, less int) {
	if less == 0 {
		return
	}

	w.budget.Add(int64(-less))
	w.growth -= less

	c.window -= less
	if c.window == initialWindow {
		w.grown--
	}
}

// receiveRefund takes back credit, and reports whether the remote side had that much to spare.
func (w *windows) receiveRefund(c *Channel, amount int) bool {
	if c.allowed-amount < initialWindow {
		return false
	}

	c.allowed -= amount
	w.shrink(c, amount)
	w.withhold(c, c.window-initialWindow)

	return true
}

// scheduleRefund makes sure that c's additional credit is returned if it goes unused. Otherwise, the idle sessions of a pool would
// keep the remote side's budget forever.
func (w *windows) scheduleRefund(c *Channel) {
	if c.credit > initialWindow && w.refundTimer == nil {
		w.refundTimer = time.AfterFunc(refundInterval, w.refund)
	}
}

// refund returns the credit of each channel beyond what it has sent in the last interval.
func (w *windows) refund() {
	l := w.link
	l.mu.Lock()
	defer l.mu.Unlock()

	w.refundTimer = nil
	for _, c := range l.channels {
		unused := c.credit - max(initialWindow, c.recentlySent)
		if unused > 0 {
			c.credit -= unused
			l.send(header{kind: frameRefund, value: unused, channel: c.id})
		}

		c.recentlySent = 0
		w.scheduleRefund(c)
	}
}

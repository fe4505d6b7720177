package multiplex

import (
	"cmp"
	"sync/atomic"
	"time"
)

const (
	// growthFactor makes a window open faster than TCP's slow start does.
	growthFactor = 4
	// A window may grow to windowPerMicrosecond of the round trip, which is 32 Gbit/s, and to nearWindow on any path.
	windowPerMicrosecond = 4000
	nearWindow           = 2 << 20
	// linkGrowth and defaultBudget limit how much the windows of one link, and of all links, may grow in total.
	linkGrowth    = 16 << 20
	defaultBudget = 128 << 20
	// refundInterval is how often a sender returns the credit that it isn't using.
	refundInterval = time.Second
)

// Budget limits how much the windows of a process's multiplexed links may grow. It is safe for concurrent use, and the zero value has
// a default limit.
type Budget struct {
	limit, used atomic.Int64
}

// SetLimit sets the limit in bytes, or restores the default if limit is 0.
func (b *Budget) SetLimit(limit int64) { b.limit.Store(limit) }

// take reserves up to wanted bytes, and returns how many.
func (b *Budget) take(wanted int) int {
	for {
		used := b.used.Load()
		free := max(cmp.Or(b.limit.Load(), defaultBudget)-used, 0)

		granted := min(int64(wanted), free/4) // the first few transfers must leave some for later ones
		if b.used.CompareAndSwap(used, used+granted) {
			return int(granted)
		}
	}
}

// windows sizes the windows of a multiplexed link's channels. The link's lock guards it.
type windows struct {
	link    *Link
	budget  *Budget // nil if windows are fixed
	largest int     // for this path
	growth  int     // the total beyond initialWindow
	grown   int     // the channels that have a part of growth

	refundTimer *time.Timer // nil unless a channel may have more than its initial credit
}

func newWindows(l *Link, budget *Budget) windows {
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
	if w.budget != nil && (c.purpose.Session || c.run > MaxSmall) {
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
		more := w.budget.take(min(c.window*(growthFactor-1), share-c.window, linkGrowth-w.growth))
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

	w.budget.used.Add(int64(-less))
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
	if w.budget != nil && c.credit > initialWindow && w.refundTimer == nil {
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

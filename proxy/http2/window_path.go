package http2

import (
	"cmp"
	"math/bits"
	"time"

	"github.com/meshd/meshd/proxy/sock"
)

const (
	// pathRate is the bandwidth that windows are sized for, in bytes per second. Measuring it would take several round trips, by which
	// time most transfers are over.
	pathRate = 512 << 20
	// probeInterval is the minimum time between measurements of the round-trip time.
	probeInterval = int64(time.Second)
	// heldUnit is the granularity with which unread data is counted, so that small messages never touch the shared budget.
	heldUnit = 256 << 10
)

// pathWindow sizes the window that every stream of a connection starts with (SETTINGS_INITIAL_WINDOW_SIZE). It widens with the
// round-trip time, and narrows as unread data piles up. Unlike a WINDOW_UPDATE, this credit is there before a stream's first byte, and
// can be revoked. See DESIGN.md. It is guarded by conn.mu.
type pathWindow struct {
	size   int // last announced
	widest int // ever announced; a sender may still have data queued from that time
	wanted int // for the measured round-trip time

	enabled bool // a stream has carried bulk data
	held    int  // unread bytes, as counted in the Budget
	reserve int  // part of the connection's window that the remote side hasn't been granted

	pending  bool // a SETTINGS frame is unacknowledged
	probing  bool // its acknowledgment measures the round-trip time
	probedAt int64
	rtt      time.Duration // latest, including queueing
	minRTT   time.Duration
}

// start sets up narrow windows. The preface is the first probe.
func (p *pathWindow) start(c *conn) {
	*p = pathWindow{
		size: streamWindow, widest: streamWindow, wanted: streamWindow,
		reserve: c.limits.reserve(), pending: true, probing: true, probedAt: c.began,
	}
	c.recvWindow = int64(c.limits.Window - p.reserve)
}

// noteBulk is called when a stream has consumed enough for a WINDOW_UPDATE. Connections that carry only small messages never get here,
// so they send no extra frames. c.mu must be held.
func (p *pathWindow) noteBulk(c *conn, now int64) {
	// Other proxies may rely on a narrow window to keep a request body replayable.
	if c.limits.Budget == nil || c.servesProxy && !c.peer.holdsBodies {
		return
	}

	p.enabled = true
	if p.pending || now-p.probedAt < probeInterval {
		p.tune(c)
		return
	}

	p.probing, p.probedAt = true, now
	p.announce(c, p.affordable(c))
}

// acknowledged handles the acknowledgment of our SETTINGS. They serve as the probe because the kernel measures only the first hop
// of a relayed connection, and gRPC servers reject frequent PINGs.
func (p *pathWindow) acknowledged(c *conn) {
	c.mu.Lock()
	defer c.mu.Unlock()

	if p.probing {
		p.rtt = time.Duration(sock.Nanotime() - p.probedAt)
		p.minRTT = min(cmp.Or(p.minRTT, p.rtt), p.rtt)
		p.wanted = streamWindow
		if p.rtt >= sock.DistantRTT {
			p.wanted = floorWindow(int(min(p.rtt, time.Second).Seconds() * pathRate))
		}
	}

	p.pending, p.probing = false, false
	p.tune(c)
}

// countHeld updates the count of unread data after some was received or consumed. c.mu must be held.
func (p *pathWindow) countHeld(c *conn) {
	if c.limits.Budget == nil {
		return
	}

	held := (c.limits.Window - p.reserve - int(c.recvWindow) - c.consumed) / heldUnit * heldUnit
	if held != p.held {
		c.limits.Budget.Add(int64(held - p.held))
		p.held = held
		p.tune(c)
	}
}

// tune takes the next step toward the right window, once the previous step has been acknowledged. c.mu must be held.
func (p *pathWindow) tune(c *conn) {
	if c.limits.Budget == nil || p.pending {
		return
	}

	size := p.affordable(c)
	switch {
	case size != p.size:
		p.announce(c, size)
	case p.reserve > 0 && p.free(c) <= 0:
		// Stalled streams hold what was granted. They have no credit left now, so the reserve goes to the others.
		c.consumed += p.reserve
		p.reserve = 0
		c.renewConnWindow()
	case p.reserve == 0 && p.held < c.limits.reserve()/2:
		p.reserve = c.limits.reserve()
		c.consumed -= p.reserve // withheld from the next grants
	}
}

// free returns how much more unread data fits before the connection needs its reserve. The margin covers credit that is too
// small to have been granted yet.
func (p *pathWindow) free(c *conn) int {
	return c.limits.Window - c.limits.reserve() - 2*c.grantSize() - p.held
}

// affordable returns the window that the path calls for, but at most half of the free memory.
func (p *pathWindow) affordable(c *conn) int {
	reserveIntact := p.reserve > 0 && c.consumed >= 0
	if !p.enabled || !reserveIntact {
		return streamWindow
	}

	room := int(min(int64(p.free(c)), c.limits.Budget.Free())) / 2
	if room > p.size { // widening needs a margin, or the size would flap
		room = max(p.size, room-room/4)
	}

	return max(streamWindow, min(p.wanted, floorWindow(room), c.limits.StreamWindow))
}

// floorWindow rounds n down to a power of two, but not below streamWindow.
func floorWindow(n int) int {
	if n <= streamWindow {
		return streamWindow
	}

	return 1 << (bits.Len(uint(n)) - 1)
}

// announce changes the window of all current and future streams (RFC 9113, section 6.9.2).
func (p *pathWindow) announce(c *conn, size int) {
	if c.closing {
		return
	}

	narrows := size < p.size
	p.size, p.widest, p.pending = size, max(p.widest, size), true

	c.control = appendHeader(c.control, settingSize, frameSettings, 0, 0)
	c.control = appendSetting(c.control, settingWindow, uint32(size)) //nolint:gosec // a window
	c.wakeWriter()

	if !narrows {
		return
	}

	// Credit that wasn't worth an update before may be all that a stream has now.
	for _, s := range c.streams.all() {
		if s.receiving() {
			s.renewWindow(c)
		}
	}
}

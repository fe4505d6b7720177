package dataplane

import (
	"slices"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/proxy/flow/meter"
)

// fromClient is the bit of usage.last that is set if the most recent data came from the client.
const fromClient = 1

// usage tracks the traffic of a TCP session without parsing it. The pumps update it once per read, and any goroutine may read it.
type usage struct {
	// last is the connection's age when data was last read, in nanoseconds, with fromClient as the lowest bit. Both are in one word so
	// that a reader never combines the time of one write with the direction of another.
	last atomic.Int64
	// open is set while the session is forwarding. Once it is set, the fields that describe the connection no longer change.
	open           atomic.Bool
	sent, received atomic.Int64 // bytes from and to the client
	history        meter.Ref    // outbound: the session's counters in the traffic history

	// clientEnded is set after the client's FIN has been forwarded, and serverEnded before the server's is.
	clientEnded, serverEnded atomic.Bool
}

// touch records activity that isn't a client's data.
func (c *connection) touch(now time.Time) {
	c.usage.last.Store(int64(now.Sub(c.started)) &^ fromClient)
}

// lastWrite returns how long before now either side last sent data, and whether that side was the client, which may then be waiting for
// a response. Data counts when the proxy reads it, so it may not have been delivered yet.
func (c *connection) lastWrite(now time.Time) (idle time.Duration, byClient bool) {
	last := c.usage.last.Load()
	return now.Sub(c.started) - time.Duration(last&^fromClient), last&fromClient != 0
}

// clientWrote records n bytes from the client at the given connection age.
func (u *usage) clientWrote(age time.Duration, n int64) {
	u.last.Store(int64(age) | fromClient)
	u.sent.Add(n)
}

// serverWrote records n bytes from the server at the given connection age. If they are the first since the client wrote, it returns the
// time since the client's last write.
func (u *usage) serverWrote(age time.Duration, n int64) (responseTime time.Duration, isResponse bool) {
	before := u.last.Swap(int64(age) &^ fromClient)
	u.received.Add(n)
	took := int64(age) - before&^fromClient
	if before&fromClient == 0 || took < 0 { // negative if both sides wrote at once
		return 0, false
	}
	return time.Duration(took), true
}

// openSessions returns the TCP sessions that are forwarding data, in both directions. It excludes HTTP connections, UDP links, idle kept
// links, and sessions that are still connecting.
func (t *connTable) openSessions() []*connection {
	return slices.DeleteFunc(t.live.all(), func(c *connection) bool { return !c.usage.open.Load() })
}

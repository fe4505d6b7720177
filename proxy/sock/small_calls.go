package sock

import "sync/atomic"

const (
	// largeMessage is the size from which a read or write isn't part of a small call.
	largeMessage = 16 << 10
	// smallCallQuanta is for how many quanta of bulk data a small call counts as recent.
	smallCallQuanta = 128
)

// smallCalls tells the process's bulk transfers whether they have anything to make room for.
var smallCalls callTracker

// callTracker remembers small calls. Without a bulk transfer, it is only read, so threads don't contend for it.
type callTracker struct {
	quantaLeft atomic.Int64
}

func (t *callTracker) record() {
	if t.quantaLeft.Load() != smallCallQuanta {
		t.quantaLeft.Store(smallCallQuanta)
	}
}

// recent counts quanta of bulk data, and reports whether there was a small call shortly before them.
func (t *callTracker) recent(quanta int) bool {
	return t.quantaLeft.Load() > 0 && t.quantaLeft.Add(-int64(quanta)) >= 0
}

// messageSizes distinguishes a connection's small calls from the requests and acknowledgments of its own transfers. The
// connection's reader and writer share it.
type messageSizes struct {
	// These describe what has happened since the last small read.
	smallWrite atomic.Bool
	large      atomic.Bool // a read or a write
}

func (m *messageSizes) noteWrite(size int) {
	if size >= largeMessage {
		m.large.Store(true)
	} else {
		m.smallWrite.Store(true)
	}
}

// noteRead records a call if a small read follows a small write. Small reads alone may be a download over a slow network.
func (m *messageSizes) noteRead(size int) {
	if size >= largeMessage {
		m.large.Store(true)
		return
	}

	followsWrite := m.smallWrite.Swap(false)

	if m.large.Load() {
		m.large.Store(false)
	} else if followsWrite {
		smallCalls.record()
	}
}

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
//
// The exchanges that start a transfer, such as a request and the response's header, look like calls until the data
// follows. A call is therefore pending until a transfer is under way.
type callTracker struct {
	pending    atomic.Bool
	quantaLeft atomic.Int64
}

func (t *callTracker) record() {
	if !t.pending.Load() {
		t.pending.Store(true)
	}
}

// retract forgets the pending calls. Calls that a transfer has already noticed stay recent.
func (t *callTracker) retract() { t.pending.Store(false) }

// recent counts quanta of bulk data, and reports whether there was a small call shortly before them.
func (t *callTracker) recent(quanta int) bool {
	if t.pending.Load() {
		t.pending.Store(false)
		t.quantaLeft.Store(smallCallQuanta)
	}

	return t.quantaLeft.Load() > 0 && t.quantaLeft.Add(-int64(quanta)) >= 0
}

// messageSizes distinguishes a connection's small calls from the requests and acknowledgments of its own transfers. The
// connection's reader and writer share it.
type messageSizes struct {
	// These describe what has happened since the last small read.
	smallWrite atomic.Bool
	large      atomic.Bool // a read or a write

	recorded atomic.Bool // a call, since the last large message
}

func (m *messageSizes) noteLarge() {
	m.large.Store(true)

	if m.recorded.Load() {
		m.recorded.Store(false)
		smallCalls.retract()
	}
}

func (m *messageSizes) noteWrite(size int) {
	if size >= largeMessage {
		m.noteLarge()
	} else {
		m.smallWrite.Store(true)
	}
}

// noteRead records a call if a small read follows a small write. Small reads alone may be a download over a slow network.
func (m *messageSizes) noteRead(size int) {
	if size >= largeMessage {
		m.noteLarge()
		return
	}

	followsWrite := m.smallWrite.Swap(false)

	if m.large.Load() {
		m.large.Store(false)
	} else if followsWrite {
		smallCalls.record()

		if !m.recorded.Load() {
			m.recorded.Store(true)
		}
	}
}

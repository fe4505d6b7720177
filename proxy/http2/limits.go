package http2

import (
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/proxy/sock"
)

// DefaultBudget is the unread data that a process without a memory limit may hold before its windows narrow.
const DefaultBudget = 512 << 20

// Limits caps the memory and work that the remote side can cause. Zero fields use the defaults.
type Limits struct {
	// Streams limits the remote side's concurrent exchanges. The default is 1000. Streams
	// that it has reset count until they also finish on this side.
	Streams int
	// StreamWindow limits the data buffered for one stream. The default is 8 MiB. A stream's window is
	// at least 64 KiB, and grows with the round-trip time and while its reader keeps up.
	StreamWindow int
	// Window limits the data buffered for a connection. The default is 64 KiB for each of Streams,
	// plus a shared 16 MiB, or twice that with a Budget. With less, stalled streams can block the others.
	Window int
	// Budget, if not nil, lets streams start with a window that fits the round-trip time. It is ignored if Window is below 16 MiB.
	// It counts unread data, and never blocks or ends a stream.
	Budget *sock.MemoryBudget
	// Resets limits how many streams may be reset within 30 s, either prematurely by the remote side or by us for invalid input. The default
	// is 100. A request with an oversized head counts as a reset. The remote side may always reset as many as Streams.
	Resets int
	// Control is the budget for non-data frames (PING, SETTINGS, PRIORITY, WINDOW_UPDATE, empty DATA and unknown types). The default is
	// 1000. Each stream, and each data frame in either direction, adds to the budget, which is also refilled every 30 s.
	Control int
	// Continuations limits the CONTINUATION frames per header block. The default is 32.
	Continuations int
	// Answers limits the bytes of replies to PING, SETTINGS and invalid frames that may be queued for the remote side. The default is 16 KiB.
	Answers int
}

// resetPeriod is the period over which [Limits.Resets] and [Limits.Control] are counted.
const resetPeriod = int64(30 * time.Second)

// The non-data frames that each stream and each data frame add to the budget. A remote side
// may legitimately send a PING and two WINDOW_UPDATEs per data frame.
const (
	controlPerStream = 20
	controlPerData   = 5
)

// WithDefaults returns l with its zero fields set to the defaults.
func (l Limits) WithDefaults() Limits {
	def := func(v *int, d int) {
		if *v == 0 {
			*v = d
		}
	}
	def(&l.Streams, 1000)
	def(&l.StreamWindow, 8<<20)
	if l.Budget != nil {
		def(&l.Window, 2*min(l.Streams*streamWindow+sharedWindow, maxWindow/2))
	}
	def(&l.Window, min(l.Streams*streamWindow+sharedWindow, maxWindow))
	def(&l.Resets, 100)
	def(&l.Control, 1000)
	def(&l.Continuations, 32)
	def(&l.Answers, 16<<10)
	l.Window = max(l.Window, initialWindow)
	if l.Window < sharedWindow {
		l.Budget = nil
	}
	return l
}

// reserve returns the part of Window that is withheld while stream windows are wide.
func (l *Limits) reserve() int {
	if l.Budget == nil {
		return 0
	}

	return l.Window / 2
}

// growthPool returns how much all stream windows together may grow. By default, they still fit into the reserve.
func (l *Limits) growthPool() int {
	spare := l.Window - l.Streams*streamWindow

	return max(spare-l.reserve(), min(spare, sharedWindow))
}

// Counters counts limit violations and protocol errors by the remote side. Many connections can share one Counters, and it can be read
// at any time.
type Counters struct {
	Refused       atomic.Uint64 // streams beyond [Limits.Streams]
	Resets        atomic.Uint64 // connections ended by [ErrResets]
	Control       atomic.Uint64 // by [ErrControl]
	Continuations atomic.Uint64 // by [ErrContinuations]
	Answers       atomic.Uint64 // by [ErrAnswers]
	HeadTimeouts  atomic.Uint64 // by [ErrHeadTimeout]
	Stalled       atomic.Uint64 // exchanges ended by [ErrStalled]
	HeadTooLarge  atomic.Uint64 // requests or responses whose head, or one field of it, was larger than the limit
	Malformed     atomic.Uint64 // streams reset for invalid input
	Violations    atomic.Uint64 // connections ended by any other protocol violation
	Waiting       atomic.Uint64 // [Pool] exchanges that got no stream because the queue was full or they timed out
	Idle          atomic.Uint64 // exchanges whose request did not arrive in time
}

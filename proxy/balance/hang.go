package balance

import (
	"sync"
	"sync/atomic"
	"time"
)

const (
	// HangThreshold is how long a client must have waited for its call to count as hung. It allows for the head start of the
	// client's timer, so that a timeout of exactly one second counts.
	HangThreshold = time.Second - 20*time.Millisecond
	// sampleFor is the least time for which calls are sampled after one was abandoned.
	sampleFor = time.Minute
	// The other endpoints must have responded in time to at least minComparable comparable calls, and to inTimePercent of them.
	// Long polls fail this test, because they are slow or abandoned everywhere.
	minComparable = 3
	inTimePercent = 90
	// minVaried is how many abandoned calls in a row must differ before calls are compared by family.
	minVaried = 3

	// A sample holds a CallKind and a latency in milliseconds.
	latencyBits = 24
	kindBits    = 20
	noResponse  = 1<<latencyBits - 1
	familyMask  = (1<<kindBits - 1) << latencyBits
	exactMask   = familyMask << kindBits
)

// A CallKind holds hashes that are equal for comparable calls.
type CallKind struct {
	// Exact identifies the operation. Family is a coarser grouping, for paths that never repeat.
	Exact, Family uint64
}

func (k CallKind) pack() uint64 { return k.Exact&exactMask | k.Family&familyMask }

// hangState is the part of a State that distinguishes a hung endpoint from an impatient client. Times are in Unix nanoseconds.
type hangState struct {
	responded   atomic.Int64
	sampleUntil atomic.Int64
	log         atomic.Pointer[callLog] // nil until a call to the pool is abandoned
}

// callLog holds an endpoint's latest sampled calls, and the calls abandoned since its last response.
type callLog struct {
	next    atomic.Uint32
	samples [64]atomic.Uint64

	mu          sync.Mutex
	silentSince int64 // when the first of the abandoned calls started
	lastKind    CallKind
	varied      int
}

// Responded records that the endpoint sent a response head, with any status. It reports whether to pass the call to Sample.
func (s *State) Responded(now time.Time) (sample bool) {
	at := now.UnixNano()
	s.hang.responded.Store(at)

	return at < s.hang.sampleUntil.Load()
}

// Sample records the latency of a call, for comparison with abandoned calls. Responded must have asked for it.
func (s *State) Sample(kind CallKind, latency time.Duration) {
	s.hang.log.Load().add(kind, toMillis(latency))
}

func toMillis(d time.Duration) uint64 {
	return uint64(min(max(d.Milliseconds(), 1), noResponse))
}

func (l *callLog) add(kind CallKind, millis uint64) {
	l.samples[l.next.Add(1)%uint32(len(l.samples))].Store(kind.pack() | millis)
}

// Abandoned records a call whose client gave up before the response, and reports whether the candidate is hung: it responded to
// nothing while the client waited, and the other candidates respond to comparable calls in time. If so, Report the call as NoAnswer.
func (p *Pool) Abandoned(index int, kind CallKind, started time.Time, waited time.Duration) (hung bool) {
	if waited < HangThreshold || len(p.candidates) < 2 {
		return false
	}

	p.sampleUntil(started.Add(waited + max(sampleFor, 4*waited)))

	suspect := p.state(p.sorted[index])
	log := suspect.hang.log.Load()
	responded := suspect.hang.responded.Load()

	if responded <= started.UnixNano() {
		since, mask := log.extendSilence(kind, started.UnixNano(), responded)
		if p.othersRespond(suspect, kind.pack(), mask, since, waited) {
			return true
		}
	}

	log.add(kind, noResponse)

	return false
}

// sampleUntil turns sampling on. It is off by default, so that healthy traffic doesn't pay for classifying calls.
func (p *Pool) sampleUntil(end time.Time) {
	for i := range p.candidates {
		h := &p.state(i).hang
		if h.log.Load() == nil {
			h.log.CompareAndSwap(nil, new(callLog))
		}

		h.sampleUntil.Store(end.UnixNano())
	}
}

// extendSilence adds an abandoned call to the endpoint's silence. It returns when that started, and the bits to compare samples by.
func (l *callLog) extendSilence(kind CallKind, started, responded int64) (since int64, mask uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()

	if l.silentSince == 0 || l.silentSince < responded {
		l.silentSince, l.varied = started, 1
	} else if kind != l.lastKind {
		l.varied++
	}

	l.lastKind = kind
	if l.varied >= minVaried {
		return l.silentSince, familyMask
	}

	return l.silentSince, familyMask | exactMask
}

// othersRespond reports whether the candidates that have served a call started after since respond to comparable calls within limit.
func (p *Pool) othersRespond(suspect *State, kind, mask uint64, since int64, limit time.Duration) bool {
	var all, inTime int

	for i := range p.candidates {
		other := p.state(i)
		if other == suspect || other.answers.succeeded.Load() < since {
			continue
		}

		samples := &other.hang.log.Load().samples
		for j := range samples {
			sample := samples[j].Load()
			if sample == 0 || (sample^kind)&mask != 0 {
				continue
			}

			all++
			if sample&noResponse < toMillis(limit) {
				inTime++
			}
		}
	}

	return inTime >= minComparable && 100*inTime >= inTimePercent*all
}

package tracing

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
)

const (
	// maxQueued limits the spans queued for the agent. Once maxAdmitted are queued, no new request is recorded: the rest is reserved for
	// requests that have already propagated their span ID.
	maxQueued   = 4096
	maxAdmitted = 3072
	// maxBatch limits the number of spans, and of histograms, in a batch.
	maxBatch = 200
	// flushInterval is how long a span waits for a batch to fill. collectInterval is how often the histograms are sent.
	flushInterval   = time.Second
	collectInterval = 5 * time.Second
	// lastFlush is how long an exiting process waits for the agent.
	lastFlush = 500 * time.Millisecond
	// Patience is how long recording continues while the agent or the collector is unavailable.
	Patience = 30 * time.Second
)

// Batch is the unit of telemetry that a proxy sends to the agent.
type Batch struct {
	Spans []*Span `json:"spans,omitempty"`
	// Durations covers the requests since the last batch.
	Durations []Durations `json:"durations,omitempty"`
	// Dropped is the number of spans skipped or discarded since the last batch.
	Dropped uint64 `json:"dropped,omitzero"`
}

// Receipt is the agent's response to a Batch.
type Receipt struct {
	// Full indicates that the agent accepted everything except the spans.
	Full bool `json:"full,omitzero"`
	// Pause stops recording until the next receipt, because the collector is not accepting data.
	Pause bool `json:"pause,omitzero"`
}

// Deliver sends a batch to the agent. It may block until ctx is done. After an error, the batch is retried.
type Deliver func(ctx context.Context, b *Batch) (Receipt, error)

// Outbox buffers spans and durations until the agent collects them. It is safe for concurrent use, and only Run blocks.
type Outbox struct {
	Meter
	deliver    Deliver
	spans      chan *Span
	wake       chan struct{}
	on, paused atomic.Bool
	dropped    atomic.Uint64

	failuresMu sync.Mutex
	second     int64
	failures   map[spiffe.ID]int // during that second

	// Only Run uses these.
	held      []*Span
	durations []Durations
	reported  uint64 // the part of dropped already reported
}

// NewOutbox returns a disabled Outbox.
func NewOutbox(deliver Deliver) *Outbox {
	return &Outbox{deliver: deliver, spans: make(chan *Span, maxQueued), wake: make(chan struct{}, 1), failures: map[spiffe.ID]int{}}
}

// Switch sets whether the plan enables tracing. While it is off, nothing is delivered.
func (o *Outbox) Switch(on bool) {
	if o.on.Swap(on) != on {
		o.nudge()
	}
}

func (o *Outbox) nudge() {
	select {
	case o.wake <- struct{}{}:
	default:
	}
}

// Admit reports whether a sampled request can be recorded, and counts it as dropped if not. Propagating the ID of a span that is never
// exported would orphan all of its descendants.
func (o *Outbox) Admit() bool {
	if len(o.spans) >= maxAdmitted || o.paused.Load() {
		o.dropped.Add(1)
		return false
	}
	return true
}

// AdmitFailure is like Admit, for a failed request that was not sampled. It admits at most perSecond requests per local service each second.
func (o *Outbox) AdmitFailure(local spiffe.ID, now time.Time, perSecond int) bool {
	o.failuresMu.Lock()
	defer o.failuresMu.Unlock()
	if now.Unix() != o.second {
		o.second = now.Unix()
		clear(o.failures)
	}
	o.failures[local]++
	return o.failures[local] <= perSecond && o.Admit()
}

// Add takes ownership of a span and reports whether the queue had room for it.
func (o *Outbox) Add(s *Span) bool {
	select {
	case o.spans <- s:
		if len(o.spans) >= maxBatch {
			o.nudge()
		}
		return true
	default:
		o.dropped.Add(1)
		return false
	}
}

// Dropped returns the number of spans skipped or discarded.
func (o *Outbox) Dropped() uint64 { return o.dropped.Load() }

// Run delivers batches until ctx is done, then flushes the remainder.
func (o *Outbox) Run(ctx context.Context) {
	lasting, cancel := context.WithCancel(context.WithoutCancel(ctx))
	defer cancel()
	defer context.AfterFunc(ctx, func() { time.AfterFunc(lastFlush, cancel) })()
	collected, flushed := time.Now(), time.Now()
	for wake, last := o.wake, false; !last; {
		var tick <-chan time.Time
		if o.on.Load() || wake == nil {
			tick = time.After(flushInterval)
		}
		select {
		case <-ctx.Done():
			last = true
		case <-tick:
		case <-wake:
		}
		if wake = o.wake; !o.on.Load() {
			o.discard()
			continue
		}
		if last || len(o.durations) == 0 && time.Since(collected) >= collectInterval {
			o.durations, collected = append(o.durations, o.collect()...), time.Now()
		}
		done, err := o.flush(lasting)
		if err == nil {
			flushed = time.Now()
		} else if time.Since(flushed) > Patience {
			o.paused.Store(true)
		}
		if !done {
			wake = nil // new spans must not trigger an early retry
		}
	}
}

func (o *Outbox) discard() {
	for len(o.spans) > 0 {
		<-o.spans
	}
	o.held, o.durations = nil, nil
	o.paused.Store(false)
}

// flush delivers the queued data and reports whether the agent accepted it. Spans that arrive in the meantime wait for the next batch.
func (o *Outbox) flush(ctx context.Context) (done bool, err error) {
	for waiting, ask := len(o.spans), o.paused.Load() || o.dropped.Load() > o.reported; ; ask = false {
		for ; waiting > 0 && len(o.held) < maxBatch; waiting-- {
			o.held = append(o.held, <-o.spans)
		}
		b := Batch{Durations: o.durations[:min(len(o.durations), maxBatch)], Dropped: o.dropped.Load() - o.reported}
		if len(b.Durations) == 0 {
			b.Spans = o.held
		}
		if len(b.Spans)+len(b.Durations) == 0 && !ask {
			return true, nil
		}
		receipt, err := o.deliver(ctx, &b)
		if err != nil {
			return false, err
		}
		o.paused.Store(receipt.Pause)
		o.durations, o.reported = o.durations[len(b.Durations):], o.reported+b.Dropped
		if receipt.Full {
			return false, nil
		}
		if len(b.Spans) > 0 {
			o.held = nil
		}
	}
}

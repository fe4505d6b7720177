package l7

import (
	"errors"
	"sync"
	"sync/atomic"

	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/sock"
)

// MaxReplay is the number of bytes that a [Replay] is guaranteed to be able to replay.
const MaxReplay = largeSize

// Replay is a request body that several upstreams can read in turn. It copies a part only when it requests the next one, so a
// body that arrives in one piece is never copied. Begin may be called on the zero value, or after End.
type Replay struct {
	src    Body
	copied *sock.Buffer // the parts before last
	last   []byte       // points into src's memory
	err    error        // returned along with last
	at     int          // the current reader's offset in copied and last
	left   int64        // bytes remaining of the declared length; negative if unknown

	lost     atomic.Bool // the start of the body is no longer needed or available
	complete atomic.Bool

	budget   *sock.MemoryBudget // nil unless AllowGrowth was called
	distant  *atomic.Bool
	reserved atomic.Int64 // bytes of the budget

	mu       sync.Mutex
	canceled Reason
	held     bool
	waker    Waker
	woken    chan struct{} // one token
}

// Resumable is a blocking source that can continue after Cancel without losing data.
type Resumable interface{ Resume() }

// Begin makes b read from src. length is the declared length, or -1 if unknown.
func (b *Replay) Begin(src Body, length int64) {
	b.src, b.left = src, length
	b.complete.Store(false)
	_, resumes := src.(Resumable)
	b.lost.Store(src.Blocking() && !resumes)
	b.mu.Lock()
	defer b.mu.Unlock()
	b.canceled = None
	if b.woken == nil {
		b.woken = make(chan struct{}, 1)
	}
}

// Complete reports whether the source has been read to its end or to its declared length. An upstream may
// respond at that length, before the reader has seen EOF. Any goroutine may call it.
func (b *Replay) Complete() bool { return b.complete.Load() }

// Hold reports whether the body can be replayed. If so, the current reader can't advance beyond what
// can be buffered until Rewind or Forget is called. Any goroutine may call it.
func (b *Replay) Hold() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.held = !b.lost.Load()
	return b.held
}

// Forget marks the current reader as the last one. Any goroutine may call it.
func (b *Replay) Forget() {
	b.mu.Lock()
	b.lost.Store(true)
	held, canceled := b.held, b.canceled
	b.held = false
	b.mu.Unlock()
	if canceled != None {
		b.src.Cancel(canceled)
	}
	if held {
		b.Wake()
	}
}

// Rewind prepares for the next reader, after Hold has reported true and the last reader's
// response was closed.
func (b *Replay) Rewind() {
	b.at = 0
	if src, ok := b.src.(Resumable); ok {
		src.Resume()
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.canceled, b.waker, b.held = None, nil, false
}

// End releases the memory, after the last reader's response was closed.
func (b *Replay) End() {
	b.Forget()
	b.releaseCopy()
	b.src, b.last, b.err = nil, nil, nil
	b.budget, b.distant = nil, nil
	b.mu.Lock()
	defer b.mu.Unlock()
	b.waker = nil
}

// Next implements [Body].
func (b *Replay) Next(limit int, w Waker) ([]byte, error) {
	for {
		if view, end := b.unread(limit); end && b.err != nil {
			return view, b.err
		} else if len(view) > 0 {
			return view, nil
		}
		switch err := b.pull(limit, w); {
		case err == nil:
		case w == nil && errors.Is(err, ErrPending):
			<-b.woken
		default:
			return nil, err
		}
	}
}

func (b *Replay) copiedBytes() int {
	if b.copied == nil {
		return 0
	}
	return b.copied.W
}

// unread returns buffered bytes, and reports whether they are the last ones buffered.
func (b *Replay) unread(limit int) (view []byte, end bool) {
	n := b.copiedBytes()
	if b.at < n {
		view = b.copied.B[b.at:n]
	} else {
		view = b.last[b.at-n:]
	}
	view = view[:min(len(view), limit)]
	b.at += len(view)
	return view, b.at == n+len(b.last)
}

// pull reads the source's next part into b.last.
func (b *Replay) pull(limit int, w Waker) error {
	b.mu.Lock()
	full := int64(b.at) > b.Limit()
	canceled, held := b.canceled, full && b.held
	if full && !held {
		b.lost.Store(true)
	}
	b.waker = w
	b.mu.Unlock()
	switch {
	case canceled != None:
		return &Error{Reason: canceled}
	case held:
		return ErrPending
	}
	b.keepLast()
	if !b.src.Blocking() {
		w = b // so that Cancel can end the wait without canceling the source
	}
	view, err := b.src.Next(limit, w)
	if err != nil && !isEOF(err) {
		return err
	}
	b.last, b.err = view, err
	b.left -= int64(len(view))
	b.complete.Store(b.left == 0 || err != nil)
	b.growLimit()
	return nil
}

func (b *Replay) keepLast() {
	switch {
	case b.lost.Load():
		b.releaseCopy()
	case len(b.last) == 0:
	default:
		if before := b.copied; before == nil || min(b.at, largeSize) > len(before.B) {
			pool := &buffers
			if b.at > bufferSize {
				pool = &largeBuffers
			}
			if b.copied = pool.Get(); before != nil {
				b.copied.W = copy(b.copied.B, before.Unread())
				before.Release()
			}
		}
		for b.at > len(b.copied.B) {
			b.copied.Grow(maxDistantReplay)
		}
		b.copied.W += copy(b.copied.B[b.copied.W:], b.last)
	}
	b.last = nil
}

// Wake implements [Waker], for the source.
func (b *Replay) Wake() {
	b.mu.Lock()
	w := b.waker
	b.waker = nil
	b.mu.Unlock()
	if w != nil {
		w.Wake()
	}
	select {
	case b.woken <- struct{}{}:
	default:
	}
}

// Cancel implements [Body]. While another reader may follow, it ends only this one.
func (b *Replay) Cancel(reason Reason) {
	if reason == None {
		return
	}
	b.mu.Lock()
	b.canceled = reason
	b.mu.Unlock()
	if b.src.Blocking() || b.lost.Load() {
		b.src.Cancel(reason)
	}
	b.Wake()
}

// Trailers implements [Body].
func (b *Replay) Trailers() http1.Fields { return b.src.Trailers() }

// Blocking implements [Body].
func (b *Replay) Blocking() bool { return b.src.Blocking() }

package peering

import (
	"sync/atomic"
	"time"
)

// progress is what a peer's pongs prove about a stream. Its times are measured from the start of the stream, on this
// server's clock. Only the stream's receiver calls confirm, but any goroutine may call the other methods.
type progress struct {
	began time.Time
	// advanced receives a value after a pong.
	advanced chan struct{}

	acknowledged atomic.Int64 // the latest ping that the peer has read
	asOf         atomic.Int64 // everything that the peer knew at this time has arrived
}

func newProgress() *progress {
	return &progress{began: time.Now(), advanced: make(chan struct{}, 1)}
}

// now returns the value for a ping.
func (p *progress) now() time.Duration { return time.Since(p.began) }

// confirm records a pong from a server whose own state was age old, and returns the round-trip time.
func (p *progress) confirm(ping, age time.Duration) time.Duration {
	now := p.now()
	ping = min(ping, now)

	p.acknowledged.Store(max(p.acknowledged.Load(), int64(ping)))
	p.asOf.Store(max(p.asOf.Load(), int64(ping-max(age, 0))))

	select {
	case p.advanced <- struct{}{}:
	default:
	}

	return now - ping
}

// hasRead reports whether the peer has read everything that was sent before a ping.
func (p *progress) hasRead(ping time.Duration) bool {
	return time.Duration(p.acknowledged.Load()) >= ping
}

// lag returns an upper bound on the age of what has been received.
func (p *progress) lag() time.Duration { return p.now() - time.Duration(p.asOf.Load()) }

// Package handshake limits the number of concurrent TLS handshakes, so that a burst of new connections does not starve other work of
// CPU time.
package handshake

import (
	"net"
	"net/netip"
	"sync"
)

// Limiter is a fixed pool of slots for client or server handshakes. A handshake takes a slot when the remote side's first message
// arrives and releases it when it replies. It holds no slot while waiting, so silent clients don't block other handshakes, and it
// needs none after its reply. Under overload, handshakes that have started therefore finish, instead of all timing out together.
//
// Waiting handshakes take turns by remote address, so one host's burst doesn't delay the others. A Limiter is safe for concurrent use.
type Limiter struct {
	mu      sync.Mutex
	free    int
	waiting map[netip.Addr][]chan struct{}
	order   []netip.Addr // the keys of waiting; the first is served next
}

// NewLimiter returns a Limiter with n slots.
func NewLimiter(n int) *Limiter { return &Limiter{free: n, waiting: map[netip.Addr][]chan struct{}{}} }

// Conn wraps nc for a handshake. All such connections share one queue. Call End after the handshake, whether or not it succeeded.
func (l *Limiter) Conn(nc net.Conn) *Conn { return &Conn{Conn: nc, Turn: l.Turn(netip.Addr{})} }

// Turn returns the Turn for a new handshake. Use it, the way Conn does, for connection types with more methods than net.Conn.
func (l *Limiter) Turn(remote netip.Addr) Turn { return Turn{limiter: l, remote: remote} }

func (l *Limiter) acquire(remote netip.Addr) {
	l.mu.Lock()
	if l.free > 0 {
		l.free--
		l.mu.Unlock()

		return
	}

	if len(l.waiting[remote]) == 0 {
		l.order = append(l.order, remote)
	}

	granted := make(chan struct{})
	l.waiting[remote] = append(l.waiting[remote], granted)
	l.mu.Unlock()

	<-granted
}

func (l *Limiter) release() {
	l.mu.Lock()
	defer l.mu.Unlock()

	if len(l.order) == 0 {
		l.free++
		return
	}

	next := l.order[0]
	l.order = l.order[1:]

	queue := l.waiting[next]
	close(queue[0])

	if len(queue) == 1 {
		delete(l.waiting, next)
		return
	}

	l.waiting[next] = queue[1:]
	l.order = append(l.order, next)
}

// Turn is one handshake's claim to a slot. Only the handshake's goroutine may call its methods. After End they are no-ops and
// may be called from any goroutine.
type Turn struct {
	limiter *Limiter
	remote  netip.Addr
	held    bool
	over    bool
}

// Take waits for a slot. Call it when a read has returned data.
func (t *Turn) Take() {
	if !t.over {
		t.limiter.acquire(t.remote) // each slot is held for less than a millisecond
		t.held = true
	}
}

// Release releases the slot, if one is held. Call it before a read.
func (t *Turn) Release() {
	if t.held {
		t.held = false
		t.limiter.release()
	}
}

// Answer releases the slot permanently, if one is held. Call it before a write.
func (t *Turn) Answer() {
	if t.held {
		t.End()
	}
}

// End releases the slot permanently. Call it after the handshake.
func (t *Turn) End() {
	if !t.over {
		t.over = true
		t.Release()
	}
}

// Conn is a connection that is subject to a Limiter until its handshake ends.
type Conn struct {
	net.Conn
	Turn
}

// Read implements net.Conn.
func (c *Conn) Read(b []byte) (int, error) {
	c.Release()
	n, err := c.Conn.Read(b)
	if err == nil {
		c.Take()
	}
	return n, err
}

// Write implements net.Conn.
func (c *Conn) Write(b []byte) (int, error) {
	c.Answer()
	return c.Conn.Write(b)
}

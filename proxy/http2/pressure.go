package http2

import (
	"slices"
	"time"

	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/sock"
)

// Backlogger is implemented by a Pool's calls, and by the Client of a Server's exchanges.
type Backlogger interface {
	// Backlog returns the bytes that the stream holds for a reader that hasn't taken them yet. Any goroutine may call it until the
	// exchange's response is closed.
	Backlog() int
}

// Backlog implements Backlogger.
func (x *clientStream) Backlog() int {
	x.mu.Lock()
	defer x.mu.Unlock()

	if x.on == nil || x.detaching {
		return 0
	}

	x.on.mu.Lock()
	defer x.on.mu.Unlock()

	return x.backlog()
}

// Backlog implements Backlogger.
func (x *serverStream) Backlog() int {
	x.client.mu.Lock()
	defer x.client.mu.Unlock()

	return x.backlog()
}

// backlog includes the part that a stream without a send window has pulled from its source. conn.mu must be held.
func (s *stream) backlog() int {
	if s.needsWindow {
		return s.queued + s.lent + maxPull
	}

	return s.queued + s.lent
}

// Shed resets the stream of a Server's exchange whose response has started, and isn't closed yet. Canceling the response wouldn't free
// its memory until the client reads again. gRPC clients see RESOURCE_EXHAUSTED. Shed returns false if ex has no such stream.
func Shed(ex *l7.Exchange, cause *l7.Error) bool {
	x, ok := ex.Client.(*serverStream)
	if !ok || !ex.Responded() {
		return false
	}

	code := EnhanceYourCalm
	x.client.resetStream(&x.stream, x.id, cause, &code)

	return true
}

// Sockets returns the number of connections in the pool, whether or not they are in use.
func (p *Pool) Sockets() int {
	p.mu.Lock()
	defer p.mu.Unlock()

	return len(p.conns)
}

// Trim closes the connections that have been idle for at least age. Unlike after CloseIdle, the pool goes on keeping connections.
func (p *Pool) Trim(age time.Duration) {
	cutoff := sock.Nanotime() - int64(age)

	p.mu.Lock()
	defer p.mu.Unlock()

	for _, uc := range slices.Clone(p.conns) {
		if uc.active == 0 && uc.idleSince <= cutoff {
			p.retireLocked(uc)
			uc.nc.Interrupt()
		}
	}
}

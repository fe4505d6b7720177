package share

import (
	"context"
	"net"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/proxy/sock"
)

// refusedTimeout is how long a refused connection may stay open to be told why.
const refusedTimeout = 10 * time.Second

// Listener describes the socket that a connection was accepted from. Only Open changes.
type Listener struct {
	Name       string
	Inbound    bool
	Mesh       bool         // it is the mesh port
	Unmeasured bool         // no Census includes its connections
	Open       atomic.Int64 // its permits that have been neither refused nor released
}

// Permit is what an accepted connection, a session on a kept link or a channel holds of its user's share. Connections that the proxy
// makes for itself have a nil permit.
type Permit struct {
	shares   *Manager
	Listener *Listener
	// Inherited is set if the connection was queued before this process served its listener.
	Inherited bool

	// These fields don't change once the connection has been admitted or refused.
	User    User
	refusal *Refusal    // if set, the connection is served only to report this error
	seat    *Seat       // during the handshake, and after a refusal
	timer   *time.Timer // closes a refused connection

	authenticated atomic.Bool
	// shares.mu guards the remaining fields, but the atomic ones may be read without it.
	yielded  atomic.Bool  // the connection is closing, and others already have its place
	extra    atomic.Int64 // descriptors for upstream sockets after the first
	account  *Account
	held     Amount
	released bool
}

// NewPermit counts a new connection on l, and returns its permit, which is still empty. Call Release when the connection ends.
func (m *Manager) NewPermit(l *Listener) *Permit {
	l.Open.Add(1)

	return &Permit{shares: m, Listener: l}
}

// places returns how many of the mesh port's connections the permit stands for. Other listeners have one user, and count their own.
func (p *Permit) places() int {
	if p.Listener.Mesh {
		return 1
	}

	return 0
}

// Acquire charges the connection to a user, or returns the resource that the user lacks. A connection needs its own descriptor, and one
// for its upstream side.
func (p *Permit) Acquire(ctx context.Context, user User) Resource {
	p.User = user
	p.authenticated.Store(true)

	pressure := p.shares.pressure
	if pressure.level.Load() >= shedConnections && (p.Listener.Unmeasured || pressure.heavy.Load().Has(user)) {
		return Memory
	}

	lacking := p.shares.grant(ctx, p, Amount{Connections: p.places(), Descriptors: 2})
	if lacking == "" {
		p.seat.Leave()
		p.seat = nil
	}

	return lacking
}

// AwaitHandshake seats a new connection to the mesh port in the lobby. from is its client's IP address. It may block.
func (p *Permit) AwaitHandshake(nc net.Conn, from string) {
	p.seat = p.shares.lobby.Enter(from, p.shares.lobbySize(), func() {
		if !p.authenticated.Load() {
			p.shares.Reporter.Report(Handshakes, User{}, "stalled handshakes from "+from)
		}

		sock.Reset(nc)
	})
}

// Refuse reports a refusal, and keeps the connection in the lobby until its client has been told. It may block.
func (p *Permit) Refuse(nc net.Conn, lacking Resource) {
	p.refusal = p.Report(lacking, "")
	p.Listener.Open.Add(-1)

	closeNow := func() { sock.Reset(nc) }
	if p.seat == nil {
		p.seat = p.shares.lobby.Enter(p.Listener.Name, p.shares.lobbySize(), closeNow)
	}

	p.timer = time.AfterFunc(refusedTimeout, closeNow)
}

// Report records that the user's work failed for lack of a resource, and returns the error for the caller. detail is for the log.
func (p *Permit) Report(lacking Resource, detail string) *Refusal {
	p.shares.Reporter.Report(lacking, p.User, detail)

	return &Refusal{Resource: lacking, AtDestination: p.Listener.Inbound}
}

// Refused returns why the connection must not be forwarded, or nil. p may be nil.
func (p *Permit) Refused() *Refusal {
	if p == nil {
		return nil
	}

	return p.refusal
}

// SavesMemory reports whether the connection should use small buffers, because many sessions can stall faster than they can be cut. Until
// the heavy users are known, that applies to everyone. p may be nil.
func (p *Permit) SavesMemory() bool {
	if p == nil || p.shares.pressure.level.Load() == shedNothing {
		return false
	}

	heavy := p.shares.pressure.heavy.Load()

	return heavy == nil || heavy.Has(p.User)
}

// Cover makes the permit include a number of upstream sockets, and reports whether the user's share allows that. It takes a lock only
// when the number reaches a new peak. Only the goroutine that reads the connection may call it.
func (p *Permit) Cover(sockets int) bool {
	missing := sockets - 1 - int(p.extra.Load())
	if missing <= 0 {
		return true
	}

	if p.shares.grant(context.Background(), p, Amount{Descriptors: missing}) != "" {
		return false
	}

	p.extra.Add(int64(missing))

	return true
}

// Shrink refunds what cover has added beyond a number of upstream sockets.
func (p *Permit) Shrink(sockets int) {
	if p.extra.Load() == 0 {
		return
	}

	p.shares.mu.Lock()
	defer p.shares.mu.Unlock()

	surplus := max(int(p.extra.Load())-max(sockets-1, 0), 0)
	p.extra.Add(int64(-surplus))
	p.addLocked(Amount{Descriptors: -surplus})
}

// Yielded reports whether others already have the connection's place.
func (p *Permit) Yielded() bool { return p.yielded.Load() }

// SetYielded refunds all but the connection's own descriptor, or undoes that.
func (p *Permit) SetYielded(yielded bool) {
	p.shares.mu.Lock()
	defer p.shares.mu.Unlock()

	switch {
	case p.yielded.Swap(yielded) == yielded:
	case yielded:
		p.addLocked(Amount{Connections: -p.places(), Descriptors: -1})
	default:
		p.addLocked(Amount{Connections: p.places(), Descriptors: 1})
	}
}

func (p *Permit) addLocked(amount Amount) {
	if p.released || p.account == nil {
		return
	}

	p.account.Add(amount)
	p.held.Connections += amount.Connections
	p.held.Descriptors += amount.Descriptors
}

// Release refunds everything. It may be called more than once.
func (p *Permit) Release() {
	p.seat.Leave()
	if p.timer != nil {
		p.timer.Stop()
	}

	p.shares.mu.Lock()
	defer p.shares.mu.Unlock()

	if !p.released && p.refusal == nil {
		p.Listener.Open.Add(-1)
	}

	p.addLocked(Amount{Connections: -p.held.Connections, Descriptors: -p.held.Descriptors})
	p.released = true
}

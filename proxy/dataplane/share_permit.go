package dataplane

import (
	"context"
	"net"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/internal/share"
	"github.com/meshd/meshd/proxy/sock"
)

// refusedTimeout is how long a refused connection may stay open to be told why.
const refusedTimeout = 10 * time.Second

// permit is what an accepted connection, a session on a kept link or a channel holds of its user's share. Connections that the proxy
// makes for itself have a nil permit.
type permit struct {
	shares   *shares
	listener *listener

	// These fields don't change once the connection is in the table.
	user    share.User
	refusal *share.Refusal // if set, the connection is served only to report this error
	seat    *share.Seat    // during the handshake, and after a refusal
	timer   *time.Timer    // closes a refused connection

	authenticated atomic.Bool
	// shares.mu guards the remaining fields, but the atomic ones may be read without it.
	yielded  atomic.Bool  // the connection is closing, and others already have its place
	extra    atomic.Int64 // descriptors for upstream sockets after the first
	account  *share.Account
	held     share.Amount
	released bool
}

type permitKey struct{}

// permitOf returns the permit of the accepted connection that ctx belongs to.
func permitOf(ctx context.Context) *permit {
	p, _ := ctx.Value(permitKey{}).(*permit)

	return p
}

// places returns how many of the mesh port's connections the permit stands for. Other listeners have one user, and count their own.
func (p *permit) places() int {
	if p.listener.kind == proxy.ListenMesh {
		return 1
	}

	return 0
}

// acquire charges the connection to a user, or returns the resource that the user lacks. A connection needs its own descriptor, and one
// for its upstream side.
func (p *permit) acquire(ctx context.Context, user share.User) share.Resource {
	p.user = user
	p.authenticated.Store(true)

	pressure := p.shares.pressure
	unmeasured := p.listener.kind == proxy.ListenRelay // a mesh gateway's connections aren't in the table
	if pressure.refuses(user, shedConnections) || unmeasured && pressure.level.Load() >= shedConnections {
		return share.Memory
	}

	lacking := p.shares.grant(ctx, p, share.Amount{Connections: p.places(), Descriptors: 2})
	if lacking == "" {
		p.seat.Leave()
		p.seat = nil
	}

	return lacking
}

// awaitHandshake seats a new connection to the mesh port in the lobby. It may block.
func (p *permit) awaitHandshake(nc net.Conn) {
	from := addrPort(nc.RemoteAddr()).Addr().String()

	p.seat = p.shares.lobby.Enter(from, p.shares.lobbySize(), func() {
		if !p.authenticated.Load() {
			p.shares.reporter.Report(share.Handshakes, share.User{}, "stalled handshakes from "+from)
		}

		sock.Reset(nc)
	})
}

// refuse reports a refusal, and keeps the connection in the lobby until its client has been told. It may block.
func (p *permit) refuse(nc net.Conn, lacking share.Resource) {
	p.refusal = p.report(lacking)
	p.listener.open.Add(-1)

	closeNow := func() { sock.Reset(nc) }
	if p.seat == nil {
		p.seat = p.shares.lobby.Enter(p.listener.name, p.shares.lobbySize(), closeNow)
	}

	p.timer = time.AfterFunc(refusedTimeout, closeNow)
}

// report records that the user's work failed for lack of a resource, and returns the error for the caller.
func (p *permit) report(lacking share.Resource) *share.Refusal {
	p.shares.reporter.Report(lacking, p.user, "")

	return &share.Refusal{Resource: lacking, AtDestination: p.listener.direction == flow.Inbound}
}

// refused returns why the connection must not be forwarded, or nil. p may be nil.
func (p *permit) refused() *share.Refusal {
	if p == nil {
		return nil
	}

	return p.refusal
}

// savesMemory reports whether the connection should use small buffers, because many sessions can stall faster than they can be cut. Until
// the heavy users are known, that applies to everyone. p may be nil.
func (p *permit) savesMemory() bool {
	if p == nil || p.shares.pressure.level.Load() == shedNothing {
		return false
	}

	heavy := p.shares.pressure.heavy.Load()

	return heavy == nil || heavy.Has(p.user)
}

// cover makes the permit include a number of upstream sockets, and reports whether the user's share allows that. It takes a lock only
// when the number reaches a new peak. Only the goroutine that reads the connection may call it.
func (p *permit) cover(sockets int) bool {
	missing := sockets - 1 - int(p.extra.Load())
	if missing <= 0 {
		return true
	}

	if p.shares.grant(context.Background(), p, share.Amount{Descriptors: missing}) != "" {
		return false
	}

	p.extra.Add(int64(missing))

	return true
}

// shrink refunds what cover has added beyond a number of upstream sockets.
func (p *permit) shrink(sockets int) {
	if p.extra.Load() == 0 {
		return
	}

	p.shares.mu.Lock()
	defer p.shares.mu.Unlock()

	surplus := max(int(p.extra.Load())-max(sockets-1, 0), 0)
	p.extra.Add(int64(-surplus))
	p.addLocked(share.Amount{Descriptors: -surplus})
}

// setYielded refunds all but the connection's own descriptor, or undoes that.
func (p *permit) setYielded(yielded bool) {
	p.shares.mu.Lock()
	defer p.shares.mu.Unlock()

	switch {
	case p.yielded.Swap(yielded) == yielded:
	case yielded:
		p.addLocked(share.Amount{Connections: -p.places(), Descriptors: -1})
	default:
		p.addLocked(share.Amount{Connections: p.places(), Descriptors: 1})
	}
}

func (p *permit) addLocked(amount share.Amount) {
	if p.released || p.account == nil {
		return
	}

	p.account.Add(amount)
	p.held.Connections += amount.Connections
	p.held.Descriptors += amount.Descriptors
}

// release refunds everything. It may be called more than once.
func (p *permit) release() {
	p.seat.Leave()
	if p.timer != nil {
		p.timer.Stop()
	}

	p.shares.mu.Lock()
	defer p.shares.mu.Unlock()

	if !p.released && p.refusal == nil {
		p.listener.open.Add(-1)
	}

	p.addLocked(share.Amount{Connections: -p.held.Connections, Descriptors: -p.held.Descriptors})
	p.released = true
}

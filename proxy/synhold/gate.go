package synhold

import (
	"context"
	"errors"
	"maps"
	"net"
	"net/netip"
	"sync"
	"syscall"
	"time"

	"github.com/meshd/meshd/proxy/sock"
)

const (
	// confirmTimeout is how long the agent may take to send a packet. After that, the listeners accept first until it has caught up.
	confirmTimeout = 250 * time.Millisecond
	// overflowPause is how long the listeners accept first after the kernel has dropped log messages.
	overflowPause = 5 * time.Second
	// finishTimeout is how long a Gate that is stopping waits for the calls in progress.
	finishTimeout = 500 * time.Millisecond
	// recentSYNs is how many SYNs can wait for their second log message. If many retransmission timers fire together, all of their first
	// messages come first.
	recentSYNs = 4096
)

var errAgentGone = errors.New("the agent has ended the lease")

// Listeners is the proxy's side of a Gate. Its methods are called with the Gate's lock held, so they must not block or call it.
type Listeners interface {
	// SetHolding applies SetHolding to all captured listeners of the network.
	SetHolding(hold bool)
	// Start starts serving a call on another goroutine, which must end with Call.Finish. If it returns false, the SYN is let through.
	Start(*Call) bool
}

// endpoints identifies a captured connection as its listener sees it.
type endpoints struct{ from, to netip.AddrPort }

// dialedSYNs has the destinations of SYNs before NAT, by sequence number, because only that survives the translation for certain. The
// message after NAT sets an entry to zero. A standby table logs everything again, and those copies are ignored.
type dialedSYNs map[uint32]netip.AddrPort

// Gate is the proxy's side of a Lease. It is safe for concurrent use.
type Gate struct {
	lease     Lease
	listeners Listeners
	stopping  chan struct{}

	mu                  sync.Mutex
	dialed, olderDialed dialedSYNs
	calls               map[endpoints]*Call // includes the settled ones whose clients may send another SYN
	fail                context.CancelCauseFunc

	// The listeners hold SYNs unless there is a reason not to.
	holding, stopped, overflowed, agentSlow bool

	unconfirmed   int
	confirmTimer  *time.Timer
	overflowTimer *time.Timer
	lastClaim     time.Time
	lastSwitch    time.Time // when holding last changed
	delivered     bool
	stalled       bool // the agent has found this process too slow
}

// NewGate returns a Gate that owns lease.
func NewGate(lease Lease, listeners Listeners) *Gate {
	return &Gate{lease: lease, listeners: listeners, stopping: make(chan struct{}), dialed: dialedSYNs{}, calls: map[endpoints]*Call{}}
}

// Run holds SYNs until ctx is done, the agent stops or the lease fails, and returns the failure, if any. From then on, the listeners accept first and no
// more calls start.
func (g *Gate) Run(ctx context.Context) error {
	failed, fail := context.WithCancelCause(context.WithoutCancel(ctx))
	defer fail(nil)

	ctx, stop := context.WithCancel(ctx)
	defer stop()

	log := newLogReader(g.lease.Log, g.logged, g.overflow)
	g.change(func() {
		g.fail = fail
		g.confirmTimer = stoppedTimer(func() { g.change(func() { g.agentSlow = g.unconfirmed > 0 }) })
		g.overflowTimer = stoppedTimer(func() { g.change(func() { g.overflowed = false }) })
	})

	var readers sync.WaitGroup
	readers.Go(func() { fail(log.follow()) })
	readers.Go(func() { fail(g.readConfirmations(stop)) })

	select {
	case <-ctx.Done():
	case <-failed.Done():
	}

	err := context.Cause(failed)

	g.change(func() { g.stopped = true })
	close(g.stopping)

	if err == nil {
		log.drain() // the listeners may have ignored these SYNs
		g.awaitCalls()

		if g.releaseIfStalled() {
			g.awaitCalls()
		}
	}

	g.lease.Close()
	readers.Wait()
	g.confirmTimer.Stop()
	g.overflowTimer.Stop()

	return err
}

// Delivered reports whether a SYN that the agent sent has reached a listener.
func (g *Gate) Delivered() bool {
	g.mu.Lock()
	defer g.mu.Unlock()

	return g.delivered
}

func stoppedTimer(f func()) *time.Timer {
	timer := time.AfterFunc(time.Hour, f)
	timer.Stop()

	return timer
}

// change runs f with the lock held, and then updates the listeners.
func (g *Gate) change(f func()) {
	g.mu.Lock()
	defer g.mu.Unlock()

	f()

	if hold := !g.stopped && !g.overflowed && !g.agentSlow; hold != g.holding {
		g.holding = hold
		g.lastSwitch = time.Now()
		g.listeners.SetHolding(hold)
	}
}

func (g *Gate) overflow() {
	g.change(func() {
		g.overflowed = true
		g.overflowTimer.Reset(overflowPause)
	})
}

func (g *Gate) awaitCalls() {
	g.mu.Lock()
	calls := maps.Clone(g.calls)
	g.mu.Unlock()

	timeout := time.After(finishTimeout)

	for _, call := range calls {
		select {
		case <-call.settled:
		case <-timeout:
			return
		}
	}
}

// releaseIfStalled lets all held clients connect if no new lease will follow soon, and reports whether it did. Their
// next retransmissions would have the same effect, but newer clients would overtake them until then.
func (g *Gate) releaseIfStalled() bool {
	g.mu.Lock()
	defer g.mu.Unlock()

	if !g.stalled {
		return false
	}

	// The clients of settled calls may still be waiting. They go last, because the channel can fill up. If one has
	// given up, its kernel resets the handshake.
	for _, settled := range []bool{false, true} {
		for _, call := range g.calls {
			if call.isSettled == settled {
				g.requestLocked(requestAccept, call.syn)
			}
		}
	}

	return true
}

// logged handles one message of the kernel's log.
func (g *Gate) logged(prefix string, packet []byte) {
	s, ok := parseSegment(packet)
	if !ok {
		return
	}

	g.mu.Lock()
	defer g.mu.Unlock()

	dialed, known := g.dialed[s.seq]
	if !known {
		dialed, known = g.olderDialed[s.seq]
	}

	switch {
	case prefix == PrefixDialed:
		if len(g.dialed) >= recentSYNs {
			g.dialed, g.olderDialed = dialedSYNs{}, g.dialed
		}

		g.dialed[s.seq] = s.to
	case s.flags&flagRST != 0:
		if call := g.calls[endpoints{s.from, s.to}]; call != nil && s.seq == call.syn.seq+1 {
			call.forgetLocked()
		}
	case !known:
		g.requestLocked(requestAccept, s)
	case dialed.IsValid():
		g.dialed[s.seq] = netip.AddrPort{}
		g.heldLocked(s, dialed)
	}
}

// heldLocked handles a SYN that is new or was retransmitted.
func (g *Gate) heldLocked(syn segment, dialed netip.AddrPort) {
	earlier := g.calls[endpoints{syn.from, syn.to}]
	sameClient := earlier != nil && earlier.syn.seq == syn.seq

	switch {
	case g.stopped:
		g.requestLocked(requestAccept, syn)
	case !g.holding: // the listener has accepted it
	case sameClient && !earlier.isSettled:
		earlier.retransmittedLocked()
	default:
		lastSYN := time.Now()
		if sameClient {
			lastSYN = earlier.lastSYN
		}

		if earlier != nil {
			earlier.forgetLocked()
		}

		if call := newCallLocked(g, syn, dialed, lastSYN); !g.listeners.Start(call) {
			call.forgetLocked()
			g.requestLocked(requestAccept, syn)
		}
	}
}

// requestLocked asks the agent to accept or refuse a SYN. It doesn't block. If the request is lost, the client retransmits.
func (g *Gate) requestLocked(kind byte, syn segment) {
	if !trySend(g.lease.Agent, append([]byte{kind}, syn.packet()...)) {
		return
	}

	g.unconfirmed++
	if g.unconfirmed == 1 {
		g.confirmTimer.Reset(confirmTimeout)
	}
}

func (g *Gate) readConfirmations(stop func()) error {
	var confirmation [1]byte

	for {
		n, err := g.lease.Agent.Read(confirmation[:])

		switch {
		case errors.Is(err, syscall.ECONNRESET):
			continue // the agent left requests unread; the kernel reports that once, ahead of its last messages
		case n == 0:
			return errAgentGone
		case confirmation[0] == noticeBlocked:
			return ErrBlocked
		case confirmation[0] == noticeStalled:
			g.change(func() { g.stalled = true })
			continue
		case confirmation[0] == noticeStopping:
			stop()
			continue
		}

		g.change(func() {
			g.unconfirmed--
			if g.unconfirmed > 0 {
				g.confirmTimer.Reset(confirmTimeout)
				return
			}

			g.agentSlow = false
			g.confirmTimer.Stop()
		})
	}
}

// Claim passes an accepted connection to its call, and reports whether it has one. It also works after Run has returned.
func (g *Gate) Claim(nc *sock.Conn) bool {
	from, _ := nc.RemoteAddr().(*net.TCPAddr)
	to, _ := nc.LocalAddr().(*net.TCPAddr)
	key := endpoints{unmapped(from), unmapped(to)}

	g.mu.Lock()
	defer g.mu.Unlock()

	call := g.calls[key]
	if call == nil || call.isSettled {
		return false
	}

	// If the listener stopped holding in the meantime, it may have accepted the client's own retransmission.
	if g.holding && call.acceptedAt.After(g.lastSwitch) {
		g.delivered = true
	}

	g.lastClaim = time.Now()
	call.client = nc
	call.forgetLocked()

	return true
}

func unmapped(address *net.TCPAddr) netip.AddrPort {
	parsed := address.AddrPort()

	return netip.AddrPortFrom(parsed.Addr().Unmap(), parsed.Port())
}

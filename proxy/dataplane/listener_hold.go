package dataplane

import (
	"context"
	"errors"
	"log/slog"
	"net/netip"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/proxy/synhold"
)

const (
	// The delay before asking for a lease again doubles between these bounds. A plan from the agent cuts it short.
	minLeaseRetry = 100 * time.Millisecond
	maxLeaseRetry = time.Minute
	// The pause after the agent's SYN was lost doubles between these bounds. A firewall reload loses packets only
	// briefly, but if a rule drops them all, every new attempt delays some connections. If a client's first
	// retransmission reveals the loss, the shortest pause outlasts its second, which comes within 2 s. If that one were
	// held too, the later ones would be too far apart to reveal the loss, and the client would never connect.
	minBlockedPause = 3 * time.Second
	maxBlockedPause = 10 * time.Minute
)

// holds keeps a synhold.Gate running in each network that has adopted addresses.
type holds struct {
	log   *slog.Logger
	lease func(ctx context.Context, network string) (synhold.Lease, error) // see Config.Lease
	serve func(context.Context, *listener, *synhold.Call)                  // starts a goroutine

	following atomic.Bool

	mu       sync.Mutex
	run      func(*networkHold) // nil until the plane runs, and once it stops accepting
	paused   bool
	wanted   map[string]map[netip.AddrPort]*listener // the captured listeners of those networks
	networks map[string]*networkHold
}

// networkHold is the captured listeners of one network. It implements synhold.Listeners.
type networkHold struct {
	holds   *holds
	network string
	serve   func(*listener, *synhold.Call)
	retry   chan struct{} // capacity 1
	stop    func()        // waits until the listeners accept first

	mu        sync.Mutex
	listeners map[netip.AddrPort]*listener
	gate      *synhold.Gate
	holding   bool
}

// enable starts holding SYNs.
func (h *holds) enable(ctx context.Context) {
	h.change(func() {
		h.run = func(n *networkHold) {
			n.serve = func(l *listener, call *synhold.Call) { h.serve(ctx, l, call) }
			leasing, cancel := context.WithCancel(ctx)

			var running sync.WaitGroup
			running.Go(func() { n.keepLease(leasing) })

			n.stop = func() {
				cancel()
				running.Wait()
			}
		}
	})
}

// disable stops holding SYNs permanently. Once it returns, no more calls start.
func (h *holds) disable() { h.change(func() { h.run = nil }) }

// update follows a plan whose listeners are open.
func (h *holds) update(s *snapshot, open *listeners) {
	wanted := map[string]map[netip.AddrPort]*listener{}

	for i := range s.config.Listeners {
		if l := &s.config.Listeners[i]; l.Kind == proxy.ListenCaptured && len(s.directories[l.Name].adopted) > 0 {
			wanted[l.Network] = map[netip.AddrPort]*listener{}
		}
	}

	for i := 0; len(wanted) > 0 && i < len(s.config.Listeners); i++ {
		spec := &s.config.Listeners[i]
		if spec.Kind != proxy.ListenCaptured || wanted[spec.Network] == nil {
			continue
		}

		if l := open.named(spec.Name); l != nil {
			wanted[spec.Network][addrPort(l.ln.Addr())] = l
		}
	}

	h.change(func() { h.wanted = wanted })
}

// change runs f with the lock held, and then starts and stops the networks accordingly.
func (h *holds) change(f func()) {
	h.mu.Lock()
	defer h.mu.Unlock()

	f()

	wanted := h.wanted
	if h.run == nil || h.paused || h.lease == nil {
		wanted = nil
	}

	var stopping sync.WaitGroup
	defer stopping.Wait()

	for name, n := range h.networks {
		if wanted[name] == nil {
			stopping.Go(n.stop)
			delete(h.networks, name)
		}
	}

	for name, listeners := range wanted {
		if n := h.networks[name]; n != nil {
			n.setListeners(listeners)
			continue
		}

		n := &networkHold{holds: h, network: name, retry: make(chan struct{}, 1)}
		n.setListeners(listeners)
		h.networks[name] = n
		h.run(n)
	}
}

// setFollowing records whether the plan comes from an attached agent. Only that agent is known to understand a request for a lease.
func (h *holds) setFollowing(following bool) {
	h.following.Store(following)

	h.mu.Lock()
	defer h.mu.Unlock()

	for _, n := range h.networks {
		select {
		case n.retry <- struct{}{}:
		default:
		}
	}
}

// keepLease asks for a lease and uses it, until ctx is done.
func (n *networkHold) keepLease(ctx context.Context) {
	backoff := retry.Backoff{Min: minLeaseRetry, Max: maxLeaseRetry}
	blocked := retry.Backoff{Min: minBlockedPause, Max: maxBlockedPause}

	for ctx.Err() == nil {
		started := time.Now()

		if n.holds.following.Load() {
			delivered, err := n.useLease(ctx)
			if delivered { // neither a new plan nor an idle lease shows that packets get through
				blocked.Reset()
			}

			if errors.Is(err, synhold.ErrBlocked) {
				blocked.Wait(ctx)
				continue
			}
		}

		if time.Since(started) > maxLeaseRetry {
			backoff.Reset()
		}

		select {
		case <-n.retry:
			backoff.Reset()
		case <-time.After(backoff.Next()):
		case <-ctx.Done():
		}
	}
}

// useLease holds SYNs for the duration of one lease, and reports whether any of the agent's SYNs reached a listener.
func (n *networkHold) useLease(ctx context.Context) (delivered bool, err error) {
	lease, err := n.holds.lease(ctx, n.network)
	if err == nil {
		gate := synhold.NewGate(lease, n)
		n.setGate(gate)
		err = gate.Run(ctx)
		delivered = gate.Delivered()
	}

	if err != nil && ctx.Err() == nil {
		n.holds.log.LogAttrs(ctx, slog.LevelDebug, "accepting connections to adopted addresses before their destinations do",
			slog.String("network", n.network), slog.Any("error", err))
	}

	return delivered, err
}

func (n *networkHold) setListeners(listeners map[netip.AddrPort]*listener) {
	n.mu.Lock()
	defer n.mu.Unlock()

	before := n.listeners
	n.listeners = listeners

	for address, l := range listeners {
		if before[address] != l {
			n.applyLocked(l)
		}
	}
}

func (n *networkHold) setGate(gate *synhold.Gate) {
	n.mu.Lock()
	defer n.mu.Unlock()

	n.gate = gate
}

// SetHolding implements synhold.Listeners.
func (n *networkHold) SetHolding(hold bool) {
	n.mu.Lock()
	defer n.mu.Unlock()

	n.holding = hold

	for _, l := range n.listeners {
		n.applyLocked(l)
	}
}

func (n *networkHold) applyLocked(l *listener) {
	if socket, ok := l.ln.(syscall.Conn); ok {
		l.gate.Store(n.gate)
		synhold.SetHolding(socket, n.holding)
	}
}

// Start implements synhold.Listeners.
func (n *networkHold) Start(call *synhold.Call) bool {
	n.mu.Lock()
	l := n.listeners[call.Listener]
	n.mu.Unlock()

	if l != nil {
		n.serve(l, call)
	}

	return l != nil
}

// claimed reports whether an accepted connection belongs to a held call, which then owns it.
func (l *listener) claimed(client *sock.Conn) bool {
	gate := l.gate.Load()

	return gate != nil && gate.Claim(client)
}

// PauseHolding makes the listeners accept connections to adopted addresses at once, until resume is called. Call it before another
// process starts accepting on them: that process would never see a SYN that this one holds.
func PauseHolding(p *Plane) (resume func()) {
	p.holds.change(func() { p.holds.paused = true })

	return func() { p.holds.change(func() { p.holds.paused = false }) }
}

package proxyhost

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/netns"
	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/proxy/synhold"
)

// leaseGrace is how long a running proxy may go without a lease before that is reported. It covers restarts.
const leaseGrace = 10 * time.Second

var (
	errNoRules = errors.New("the kernel lacks nft_log or nfnetlink_log, or does not let this network's rules change packets")
	errUnused  = errors.New("mesh-proxy has not asked to hold them")
)

// Leases lets the proxy hold the SYNs of connections to adopted addresses. It is safe for concurrent use.
type Leases struct {
	log     *slog.Logger
	feed    *feed.Server
	proxyID string
	rules   func() []*capture.Rules
	probed  atomic.Pointer[error] // nil until a probe has a result

	mu       sync.Mutex
	start    func(func(context.Context)) // nil unless Run is running
	networks map[string]*leaseState
}

// stallPause is how long the listeners accept first after a proxy has fallen behind. It lets the held clients' next
// retransmissions through.
const stallPause = 10 * time.Second

// leaseState is the history of one network's leases.
type leaseState struct {
	active     *synhold.Responder // nil between leases
	err        error              // why the last lease failed or was refused
	unusedFrom time.Time          // when Gap first found no lease
	// firstLoss and lastLoss span the consecutive leases that ended with a lost SYN.
	firstLoss, lastLoss time.Time
	pausedUntil         time.Time // no lease is granted before then
}

// end records the end of the active lease.
func (s *leaseState) end(err error) {
	next := leaseState{err: err}

	if errors.Is(err, synhold.ErrBlocked) {
		next.firstLoss, next.lastLoss = s.firstLoss, time.Now()
		if s.firstLoss.IsZero() || s.active.Working() {
			next.firstLoss = next.lastLoss
		}
	}

	if errors.Is(err, synhold.ErrStalled) {
		next.pausedUntil = time.Now().Add(stallPause)
	}

	*s = next
}

// keepsLosing reports whether SYNs have been lost for longer than a firewall reload takes. The proxy retries regardless
// of the firewall, so a new lease alone doesn't clear this.
func (s *leaseState) keepsLosing() bool {
	recovered := s.active != nil && s.active.Working()

	return !recovered && s.lastLoss.Sub(s.firstLoss) >= leaseGrace
}

// NewLeases returns Leases for the proxy with the given ID. rules returns the capture rules of all networks.
func NewLeases(log *slog.Logger, server *feed.Server, proxyID string, rules func() []*capture.Rules) *Leases {
	return &Leases{
		log: log, feed: server, proxyID: proxyID, rules: rules, networks: map[string]*leaseState{},
	}
}

// Run serves the leases until ctx is done.
func (l *Leases) Run(ctx context.Context) error {
	var running sync.WaitGroup

	l.mu.Lock()
	l.start = func(serve func(context.Context)) { running.Go(func() { serve(ctx) }) }
	l.mu.Unlock()

	<-ctx.Done()

	l.mu.Lock()
	l.start = nil
	l.mu.Unlock()

	running.Wait()

	return nil
}

// Grant implements feed.ServerConfig.Hold.
func (l *Leases) Grant(network string) (lease synhold.Lease, granted bool) {
	rules := l.rulesOf(network)
	if rules == nil {
		return synhold.Lease{}, false
	}

	l.mu.Lock()
	defer l.mu.Unlock()

	state := l.stateLocked(network)
	if l.start == nil || state.active != nil || time.Now().Before(state.pausedUntil) {
		return synhold.Lease{}, false
	}

	responder, err := netns.In(rules.Network, func() (responder *synhold.Responder, err error) {
		responder, lease, err = synhold.Open(rules.Via())
		return responder, err
	})

	state.err = err
	if err != nil {
		return synhold.Lease{}, false
	}

	state.active = responder
	l.start(func(ctx context.Context) { l.serve(ctx, network, responder) })

	return lease, true
}

func (l *Leases) serve(ctx context.Context, network string, responder *synhold.Responder) {
	stopHolding := func() {
		l.feed.StopHolding(l.proxyID, func(listener string) bool { return plan.IsCapturedIn(listener, network) })
	}

	err := responder.Run(ctx, stopHolding)
	if err != nil {
		l.log.WarnContext(ctx, "stopped holding connections to adopted addresses", slog.String("network", network), slog.Any("error", err))
	}

	stopHolding() // a proxy that was killed couldn't do this itself, and its successor may not know how

	l.mu.Lock()
	defer l.mu.Unlock()

	if err == nil {
		delete(l.networks, network)
	} else {
		l.stateLocked(network).end(err)
	}
}

func (l *Leases) rulesOf(network string) *capture.Rules {
	for _, rules := range l.rules() {
		if rules.Network.Name() == network {
			return rules
		}
	}

	return nil
}

func (l *Leases) stateLocked(network string) *leaseState {
	if l.networks[network] == nil {
		l.networks[network] = &leaseState{}
	}

	return l.networks[network]
}

// Unavailable returns why this host couldn't hold any SYN, or nil. Unlike Gap, it doesn't need an adopted address.
func (l *Leases) Unavailable() error {
	if result := l.probed.Load(); result != nil {
		return *result
	}

	err := synhold.Probe()
	if !capture.IsTransient(err) {
		l.probed.Store(&err)
	}

	return err
}

// Gap returns why the proxy accepts some connections to adopted addresses before their destinations do, or nil. unsupported lists the
// networks whose kernels have rejected the rules. A network needs no lease unless the plan has an adopted address for it.
func (l *Leases) Gap(planned proxy.Config, unsupported []string) error {
	proxyRuns := slices.ContainsFunc(l.feed.Status(), func(s feed.ProxyStatus) bool { return s.State == feed.Active })
	all := l.rules()

	l.mu.Lock()
	defer l.mu.Unlock()

	var gap error

	for _, rules := range slices.Backward(all) { // the host's reason comes last, and wins
		name := rules.Network.Name()
		if len(rules.Held) == 0 || !callsAdopted(planned, name) {
			if state := l.networks[name]; state != nil {
				state.unusedFrom = time.Time{}
			}

			continue
		}

		switch state := l.stateLocked(name); {
		case !proxyRuns:
			state.unusedFrom = time.Time{}
		case l.Unavailable() != nil:
			gap = l.Unavailable()
		case slices.Contains(unsupported, name):
			gap = errNoRules
		case state.keepsLosing():
			gap = synhold.ErrBlocked
		case state.active != nil:
		case state.unusedFrom.IsZero():
			state.unusedFrom = time.Now()
		case time.Since(state.unusedFrom) < leaseGrace:
		case state.err != nil:
			gap = state.err
		default:
			gap = errUnused
		}
	}

	return gap
}

func callsAdopted(planned proxy.Config, network string) bool {
	return slices.ContainsFunc(planned.Listeners, func(l proxy.Listener) bool {
		return l.Network == network && slices.ContainsFunc(l.Destinations, func(d proxy.Destination) bool { return d.Adopted })
	})
}

package proxyhost

import (
	"errors"
	"log/slog"
	"net/netip"
	"time"

	"golang.org/x/time/rate"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/netns"
	"github.com/meshd/meshd/agent/plan"
)

// maxPushBackRate limits the requests per second. A proxy sends about four for each blocked address.
const maxPushBackRate = 1000

var errPushBackRate = errors.New("too many destinations are overloaded at once")

// Pushback applies the proxy's requests to drop new SYNs to an overloaded destination. It is safe for concurrent use.
type Pushback struct {
	log      *slog.Logger
	rules    func() []*capture.Rules
	limiter  *rate.Limiter
	warnings rate.Sometimes
}

// NewPushback returns a Pushback. rules returns the capture rules of all networks.
func NewPushback(log *slog.Logger, rules func() []*capture.Rules) *Pushback {
	return &Pushback{
		log:      log,
		rules:    rules,
		limiter:  rate.NewLimiter(maxPushBackRate, maxPushBackRate),
		warnings: rate.Sometimes{Interval: time.Minute},
	}
}

// Handle implements feed.ServerConfig.PushBack.
func (p *Pushback) Handle(listener string, dialed netip.AddrPort) {
	err := errPushBackRate
	if p.limiter.Allow() {
		err = p.apply(listener, netip.AddrPortFrom(dialed.Addr().Unmap(), dialed.Port()))
	}

	if err == nil || errors.Is(err, netns.ErrGone) {
		return
	}

	p.warnings.Do(func() {
		p.log.Warn("cannot slow down new connections to an overloaded destination",
			slog.String("listener", listener), slog.String("address", dialed.String()), slog.Any("error", err))
	})
}

// apply ignores a listener that the rules don't have, because the proxy's plan may be behind them.
func (p *Pushback) apply(listener string, dialed netip.AddrPort) error {
	for _, rules := range p.rules() {
		if !plan.IsCapturedIn(listener, rules.Network.Name()) {
			continue
		}

		for _, caller := range rules.Callers {
			for _, l := range capturedCaller(rules, caller).Listeners() {
				if l.Name == listener && l.Via.Is4() == dialed.Addr().Is4() {
					return rules.PushBack(caller.Port, dialed)
				}
			}
		}
	}

	return nil
}

package meshgateway

import (
	"slices"
	"time"

	"github.com/meshd/meshd/proxy"
)

const (
	// takeoverTime is how long a load balancer may need to notice that one of its gateways has left.
	takeoverTime = 10 * time.Second
	// referralDelay is how long a used link may take to be replaced, in addition to the round trips of the handshake.
	referralDelay = 100 * time.Millisecond
)

// takeover detects that a gateway has left a load balancer. Its links then move to another gateway, but only once the health check has
// failed, so connections should wait instead of reporting an outage.
type takeover struct {
	localGateways int
	dial          []string
	until         time.Time
}

// update compares a plan with the previous one.
func (t *takeover) update(spec proxy.Peer, now time.Time) {
	dial := spec.Link.Dial
	localLeft := len(dial) == 0 && len(spec.Gateways) < t.localGateways

	withdrawn := slices.ContainsFunc(t.dial, func(address string) bool { return !slices.Contains(dial, address) })
	remoteLeft := len(dial) < len(t.dial) && !withdrawn

	if localLeft || remoteLeft {
		t.until = now.Add(takeoverTime)
	}

	t.localGateways = len(spec.Gateways)
	t.dial = dial
}

func (t *takeover) pending(now time.Time) bool { return now.Before(t.until) }

// redial adds an attempt for each address with unfinished ones, because a load balancer holds those while it retries a closed port.
// Gateway.mu must be held.
func (p *peer) redial() {
	for _, d := range p.dialers {
		if d.dialing > 0 {
			d.down = true
			d.ours.demand(1)
		}
	}
}

// referralTimer returns a channel that fires when a caller should try another gateway, or nil if it should wait here. A gateway that
// can't dial may run out of links for good, because a load balancer can send their replacements elsewhere. Gateway.mu must be held.
func (p *peer) referralTimer(request message) <-chan time.Time {
	if !request.HasAlternative || len(p.dialers) > 0 {
		return nil
	}

	return time.After(referralDelay + 4*p.roundTrip)
}

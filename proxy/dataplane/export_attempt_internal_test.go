package dataplane

import (
	"context"
	"time"

	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/flow"
)

// SimulateCall runs the attempt loop for one call to a listener, and reports whether it connects. connect stands in for the network:
// it returns how long an attempt at an instance takes, and whether it then succeeds or times out. Use it in a synctest bubble.
func SimulateCall(p *Plane, listener string, connect func(instance string, timeout time.Duration) (time.Duration, bool)) bool {
	plan := p.plan.current()
	w := &routeState{route: plan.upstreams[listener], now: time.Now()}
	w.decide()
	defer w.endOutage()

	call := &upstreamSide{conn: &connection{connIdentity: connIdentity{listener: listener}}}
	outcome := attemptOutcome{call: call, plan: plan}

	for {
		next, wait := w.next(outcome, time.Now())
		outcome = attemptOutcome{call: call, plan: plan}

		if next == actionFail {
			return false
		}

		if next == actionWait {
			<-time.After(wait)
			continue
		}

		w.now = time.Now()
		e, _ := w.pick(true)
		took, connected := connect(e.key.Instance, time.Until(earlier(w.now.Add(e.key.connect), w.connectBy(e))))
		<-time.After(took)
		e.state.End()

		if connected {
			e.links.Attempts.Record(nil)
			return true
		}

		e.links.Attempts.Record(context.DeadlineExceeded)
		outcome.miss, outcome.endpoint, outcome.began, outcome.timeout = missUnreachable, e, w.now, context.DeadlineExceeded
	}
}

// RetrySession routes a session of a local process, calls change, and returns why the session's next round of attempts fails. It acts
// like a waiting session that sees a new plan before the review of that plan has reached it.
func RetrySession(ctx context.Context, p *Plane, listener string, caller proxy.Process, change func()) Reason {
	c := p.conns.newConnection(flow.Outbound)
	c.listener, c.owner.process = listener, &caller

	route, reason := p.route(c)
	if reason != "" {
		return reason
	}

	f := p.meshDialer.newUpstreamSide(c, route)
	defer f.release()

	f.Destination()
	change()
	f.Try(ctx)

	return f.giveUp(ctx)
}

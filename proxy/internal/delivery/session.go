// Package delivery owns a TCP session in the caller's proxy, from when its client connects until the destination confirms
// that the application has accepted it. It decides whether the session waits, fails or is lost. See DESIGN.md.
package delivery

import (
	"cmp"
	"context"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/proxy/internal/waitq"
)

// retryInterval is the least time between the starts of a session's attempts, unless the route sets the pause.
const retryInterval = 250 * time.Millisecond

// Route connects a session to its application. Only the session's goroutine calls it.
type Route interface {
	// Try offers the session to its instances under the current configuration, until one accepts it or none is left. It
	// reads nothing from the client, so an attempt can always be repeated.
	Try(ctx context.Context) Attempt
	// Destination returns where the session is routed.
	Destination() Destination
}

// Attempt is the result of Route.Try.
type Attempt struct {
	Obstacle Obstacle
	// Pause is how long the route lets a client that can see an error wait before the next attempt. It is 0 if that
	// client must fail. It applies in an Outage, and to any obstacle if Limited is set by a connect timeout.
	Pause   time.Duration
	Limited bool
	// Roles is set if the destination's instances can take over from each other, as a database's do.
	Roles bool
	// Mute is set if the application has finished sessions, but never sent a byte. Its clients can't have waited for a response.
	Mute bool
	// OneWaySessions is how many clients have closed within CloseWindow, before a Mute application did.
	OneWaySessions int64
	// Interrupted is set if the attempt has succeeded, but an outage has delayed it.
	Interrupted bool
}

// Session is a TCP session that has yet to reach its application. Set the exported fields before Open.
type Session struct {
	Client *Client
	Route  Route
	Lines  *Lines
	// Waiter counts the session toward its listener's backpressure while it is in a line.
	Waiter *waitq.Waiter
	// Stopping is set once the process is stopping without a successor.
	Stopping *atomic.Bool

	latest blockage
	place  *place // nil until it is held
}

// Open tries the route until the session can be delivered, or must be given up. In the latter case, the route's last
// attempt may have succeeded nevertheless. If ctx ends first, that is a Final obstacle.
func (s *Session) Open(ctx context.Context) Verdict {
	defer s.Client.watch()()
	defer s.leaveLine()

	// A new sender would otherwise overtake those that are waiting, or repeat their attempts.
	verdict := again
	if s.Lines.inUse(s.Route) && s.Client.Settle(ctx).Unaware() {
		s.latest.Obstacle = Slow
		verdict = s.awaitTurn(ctx)
	}

	for verdict.waits() {
		started := time.Now()

		verdict = s.try(ctx)
		if verdict == again || verdict == hold && s.place != nil {
			retry.Sleep(ctx, cmp.Or(s.latest.Pause, retryInterval-time.Since(started)))
			verdict = s.review(ctx)
		}

		if verdict == hold {
			verdict = s.awaitTurn(ctx)
		}
	}

	return verdict
}

// Held reports whether the session is in a line. Only Route.Try may call it.
func (s *Session) Held() bool { return s.place != nil }

func (s *Session) try(ctx context.Context) Verdict {
	attempt := s.Route.Try(ctx)
	if s.place != nil {
		s.place.record(attempt)
	}

	s.latest = s.latest.after(attempt)
	if attempt.Obstacle == None && !s.latest.metBacklog && !s.latest.metOutage { // inspecting the client costs system calls
		return Deliver
	}

	return s.review(ctx)
}

// awaitTurn waits in the line. The session then goes by the line's latest attempt, so a line whose time is up empties at once.
func (s *Session) awaitTurn(ctx context.Context) Verdict {
	if s.place == nil {
		s.place = s.Lines.join(s.Route.Destination(), s.Client.since, s.latest)
	} else {
		s.place.yield()
	}

	s.Waiter.StartWait()
	latest, recovered := s.place.await(ctx)
	s.Waiter.EndWait()

	// A line in front of a slow application can outlast an outage by hours.
	if latest.metOutage && !recovered.IsZero() && s.Client.arrivedAfter(recovered) {
		latest.metOutage = false
	}

	latest.metBacklog = latest.metBacklog || s.latest.metBacklog
	latest.metOutage = latest.metOutage || s.latest.metOutage
	s.latest = latest

	return s.review(ctx)
}

// review asks decide about the session as it is now.
func (s *Session) review(ctx context.Context) Verdict {
	now := situation{
		blockage: s.latest, sender: s.Client.Sender(), http: s.Client.sentHTTP(), brief: s.Client.lingeredBriefly(),
		noWaitForOutage: s.Stopping.Load() || s.Waiter.Backlog == nil,
	}

	if !s.latest.since.IsZero() {
		now.blockedFor = min(time.Since(s.latest.since), time.Since(s.Client.since))
	}

	if ctx.Err() != nil && now.Obstacle != None {
		now.Attempt = Attempt{Obstacle: Final}
	}

	// A refusal is faster than a one-way sender, which wouldn't notice a reset between its write and its close.
	if decide(now) == Fail {
		now.sender, now.http, now.brief = s.Client.Settle(ctx), s.Client.sentHTTP(), s.Client.lingeredBriefly()
	}

	return decide(now)
}

func (s *Session) leaveLine() {
	if s.place != nil {
		s.place.leave()
	}
}

package delivery_test

import (
	"context"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/proxy/internal/delivery"
	"github.com/meshd/meshd/proxy/internal/waitq"
)

// This file has stand-ins for the clients' sockets and for the route to the application.

const (
	never          = 24 * time.Hour
	connectTimeout = time.Second
	roundTrip      = 200 * time.Microsecond
)

type fault string

const (
	healthy     fault = "healthy"
	pausedProxy fault = "paused proxy"
	slowApp     fault = "slow application"
	cutNetwork  fault = "cut network"
	restart     fault = "restart"
	lostReceipt fault = "lost receipts"
	denied      fault = "deny"
	repointed   fault = "repointed upstream"
)

// A period is a fault, and when it applies.
type period struct {
	fault       fault
	from, until time.Time
}

// world is a destination whose faults are known in advance.
type world struct {
	periods  []period
	roles    bool
	mute     bool // the application never responds
	lines    delivery.Lines
	backlog  waitq.Backlog
	stopping atomic.Bool

	oneWaySessions int64

	mu         sync.Mutex
	nextAccept time.Time // of the slow application
}

func (w *world) at(now time.Time) period {
	for _, p := range w.periods {
		if !now.Before(p.from) && now.Before(p.until) {
			return p
		}
	}

	return period{fault: healthy}
}

// overlaps reports whether a period that matches applies at any time between from and until.
func (w *world) overlaps(from, until time.Time, matches func(period) bool) bool {
	for _, p := range w.periods {
		if matches(p) && !p.from.After(until) && !p.until.Before(from) {
			return true
		}
	}

	return false
}

// accepts reports whether the slow application has room for a connection.
func (w *world) accepts() bool {
	w.mu.Lock()
	defer w.mu.Unlock()

	if time.Now().Before(w.nextAccept) {
		return false
	}

	w.nextAccept = time.Now().Add(300 * time.Millisecond)

	return true
}

type kind string

const (
	oneWay      kind = "one-way sender"
	impatient   kind = "client with a timeout"
	halfClosing kind = "half-closing client with a timeout"
	patient     kind = "patient client"
	probe       kind = "health check"
)

// call is a scripted client and its route. The durations count from start.
type call struct {
	world                *world
	kind                 kind
	start                time.Time
	writes, ends, closes time.Duration // ends is when it sends its FIN
	timed                bool          // its socket has the kernel's timestamps
	attempts             []delivery.Obstacle
	outageSince          time.Time
}

func newCall(w *world, random *rand.Rand) *call {
	between := func(low, high time.Duration) time.Duration {
		return low + time.Duration(random.Int64N(int64(high-low)))
	}

	kinds := []kind{oneWay, oneWay, oneWay, impatient, halfClosing, patient, probe}
	c := &call{world: w, kind: kinds[random.IntN(len(kinds))], start: time.Now(), timed: random.IntN(4) > 0}
	c.writes = between(0, 2*time.Millisecond)

	switch c.kind {
	case oneWay:
		c.closes = c.writes + between(0, 10*time.Millisecond)
	case impatient, halfClosing:
		c.closes = c.writes + between(20*time.Millisecond, []time.Duration{200 * time.Millisecond, 20 * time.Second}[random.IntN(2)])
	case patient:
		c.closes = never
	case probe:
		c.writes, c.closes = never, between(0, time.Second)
	}

	c.ends = c.closes
	if c.kind == halfClosing {
		c.ends = c.writes
	}

	return c
}

// State implements delivery.Socket.
func (c *call) State() delivery.State {
	age := time.Since(c.start)

	state := delivery.State{Closed: age >= c.ends, Unread: age >= c.writes, Timed: c.timed, SinceData: age}
	state.Reading = state.Closed && age < c.closes

	if state.Unread {
		state.SinceData = age - c.writes
	}

	if state.Closed {
		state.Lingered = c.ends - c.writes
	}

	return state
}

// Destination implements delivery.Route.
func (c *call) Destination() delivery.Destination {
	if c.world.at(time.Now()).fault == repointed {
		return delivery.Destination{Cluster: "other"}
	}

	return delivery.Destination{Cluster: "collector"}
}

// Try implements delivery.Route.
func (c *call) Try(ctx context.Context) delivery.Attempt {
	attempt := delivery.Attempt{Roles: c.world.roles, Mute: c.world.mute, OneWaySessions: c.world.oneWaySessions}
	took := roundTrip

	switch now := c.world.at(time.Now()); now.fault {
	case healthy, repointed:
	case pausedProxy:
		if took = time.Until(now.until); took > 5*time.Second {
			attempt.Obstacle, took = delivery.Slow, 5*time.Second
		}
	case slowApp:
		if !c.world.accepts() {
			attempt.Obstacle, took = delivery.Backlog, connectTimeout
		}
	case cutNetwork:
		attempt.Obstacle, took = delivery.Outage, connectTimeout

		if c.outageSince.IsZero() { // like the first calls of an outage, it may try once more
			c.outageSince, attempt.Pause = time.Now(), 250*time.Millisecond
		}
	case restart, lostReceipt:
		attempt.Obstacle = delivery.Outage
	case denied:
		attempt.Obstacle = delivery.Final
	}

	if !retry.Sleep(ctx, took) {
		attempt = delivery.Attempt{Obstacle: delivery.Final}
	}

	c.attempts = append(c.attempts, attempt.Obstacle)

	return attempt
}

func (c *call) open(ctx context.Context) delivery.Verdict {
	session := delivery.Session{
		Client: delivery.NewClient(c), Route: c, Lines: &c.world.lines, Stopping: &c.world.stopping,
		Waiter: &waitq.Waiter{Backlog: &c.world.backlog},
	}

	return session.Open(ctx)
}

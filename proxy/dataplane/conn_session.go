package dataplane

import (
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/meter"
	"github.com/meshd/meshd/proxy/internal/delivery"
	"github.com/meshd/meshd/proxy/internal/pacing"
	"github.com/meshd/meshd/proxy/internal/splice"
	"github.com/meshd/meshd/proxy/meshlink"
	"github.com/meshd/meshd/proxy/metrics"
	"github.com/meshd/meshd/proxy/sock"
)

// sessionState is the part of a connection that describes a TCP session or a UDP link. Except for usage and history, the goroutine that
// serves the connection sets it before the first byte.
type sessionState struct {
	usage            splice.Usage
	history          meter.Ref // outbound: the session's counters in the traffic history
	endpoint, node   string    // the instance; node is set only if it is outbound
	subset           string
	zone             *metrics.ZoneBytes
	upstream         *load // nil unless it is an outbound TCP session
	rejectedRemotely bool  // by the destination's proxy, which has already counted it

	// losesData is set if the proxy is giving up on data whose client has closed. Any goroutine may set it.
	losesData atomic.Bool

	// movable is set if every function that serves the connection cleans up through afterSession, and may thus return early.
	movable        bool
	movableSession *splice.Session // nil unless movable is set
}

// lastWrite is splice.Usage.LastWrite as of now.
func (c *connection) lastWrite(now time.Time) (idle time.Duration, byClient bool) {
	return c.usage.LastWrite(now.Sub(c.started))
}

// afterSession takes the place of a deferred call in a function that may serve a TCP session. It calls cleanup now, or, if the session
// has moved to other goroutines, when it has ended. Either way, cleanups run once and in order. c may be nil.
func (c *connection) afterSession(cleanup func()) {
	if c == nil || c.movableSession == nil {
		cleanup()
		return
	}

	c.movableSession.After(cleanup)
}

// sessionOwner connects a TCP session to its connection's telemetry and share.
type sessionOwner struct{ *connection }

// splice proxies the session until it ends or moves.
func (c sessionOwner) splice(p *Plane, client, server sock.Duplex) {
	c.run(p, splice.New(c, &c.usage, &p.pipes, client, server))
}

func (c sessionOwner) run(p *Plane, s *splice.Session) {
	c.start(s)
	s.Run(&p.tasks)
	c.afterSession(func() { c.end(s) })
}

// start records that the session has started forwarding.
func (c sessionOwner) start(s *splice.Session) {
	if c.movable {
		c.movableSession = s
	}

	c.mu.Lock()
	c.spliced = true
	c.mu.Unlock()
	c.usage.Touch(time.Since(c.started))
	c.usage.Open.Store(true)
	c.telemetry.sessionOpened(c.connection)
}

// end closes both sides, and records that.
func (c sessionOwner) end(s *splice.Session) {
	c.recordEnd(s.Close())
}

// recordEnd records that the session has stopped forwarding.
func (c sessionOwner) recordEnd(broken bool) {
	c.mu.Lock()
	reason := c.reason
	c.mu.Unlock()
	if reason == "" && broken {
		reason = ReasonReset
	}
	if c.losesData.Load() || reason == ReasonReset && c.linkFailedAfterClose() {
		c.telemetry.dataLost(c.connection, reason)
	}
	c.usage.Open.Store(false)
	c.telemetry.sessionEnded(c.connection, c.usage.Sent.Load(), c.usage.Received.Load(), reason)
}

// linkFailedAfterClose reports whether a broken session has lost its link after its client had closed, without any sign that the
// application got the data.
func (c sessionOwner) linkFailedAfterClose() bool {
	if c.direction != flow.Outbound || c.stream == nil || !c.usage.ClientEnded.Load() || c.usage.Received.Load() > 0 {
		return false
	}

	if c.usage.Sent.Load() == 0 || c.usage.ServerEnded.Load() {
		return false
	}

	if cut := c.stream.Cut(); cut != nil {
		reason := knownCutReason(cut)
		return !reason.denies() && reason != ReasonClientGone
	}

	session, ok := c.stream.Conn().(*meshlink.Session) // other streams don't tell an application's reset from a broken link

	return ok && !session.WasReset()
}

// Count implements splice.Owner.
func (c sessionOwner) Count(fromClient bool, n int64) {
	age, history := time.Since(c.started), c.telemetry.flows.trafficOf(c.connection)
	if c.upstream != nil {
		c.upstream.bulk.Note(n)

		if !fromClient && !c.upstream.responded.Load() {
			c.upstream.responded.Store(true)
		}
	}
	if fromClient {
		c.edge.BytesSent.Add(float64(n))
		c.usage.ClientWrote(age, n)
		c.wake()
		c.zone.Add(n, 0)
		history.Sent(n)
		return
	}
	c.edge.BytesReceived.Add(float64(n))
	c.zone.Add(0, n)
	if took, isResponse := c.usage.ServerWrote(age, n); isResponse {
		c.edge.ResponseTimes.Observe(took)
		history.Response(took)
	}
	c.wake()
	history.Received(n)
}

// HalfClosed implements splice.Owner.
func (c sessionOwner) HalfClosed() {
	if c.upstream != nil && !c.upstream.responded.Load() && !c.usage.ServerEnded.Load() {
		if idle, byClient := c.lastWrite(time.Now()); byClient && idle < delivery.CloseWindow {
			c.upstream.oneWaySessions.Add(1)
		}
	}

	c.wake()
}

// SavesMemory implements splice.Owner.
func (c sessionOwner) SavesMemory() bool { return c.permit.SavesMemory() }

// FindCause implements splice.Owner. In a half-closed session, no pump has read the frame that explains a reset.
func (c sessionOwner) FindCause() { c.pollLink() }

// Interrupt implements splice.Owner.
func (c sessionOwner) Interrupt() {
	if c.stopFilters != nil {
		c.stopFilters()
	}
}

// sessionLink identifies a TCP session's counters in the traffic history.
func sessionLink(c *connection) meter.Link {
	link := meter.Link{Source: c.source, Destination: c.target, Port: c.port}
	if c.direction == flow.Outbound {
		link.Node, link.Instance = c.node, c.endpoint
	}
	return link
}

// trafficOf returns the counter for the data in a TCP session. It takes a lock only on the first call, and then once an hour.
func (f *flowCounter) trafficOf(c *connection) *meter.TCPCounter {
	if c.direction == flow.Inbound {
		return f.callsOn(c).TCP(flow.Inbound)
	}
	edge := c.history.Load()
	if edge == nil {
		edge = c.history.Store(f.meter.Edge(sessionLink(c)))
	}
	return edge.TCP(flow.Outbound)
}

// countSessions returns the number of open TCP sessions for each link, as an encoded table.
func countSessions(conns *connTable) []byte {
	open := meter.OpenSessions{}
	for c := range pacing.Each(conns.live.All(), nil) {
		if c.usage.Open.Load() {
			open.Add(sessionLink(c), c.direction)
		}
	}
	return open.Encode()
}

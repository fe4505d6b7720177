package dataplane

import (
	"errors"
	"strings"
	"time"

	"github.com/meshd/meshd/proxy/balance"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/sock"
)

// errNoEndpoint means that no endpoint is left to connect to.
var errNoEndpoint = errors.New("no instances left to try")

// balanceStage picks the instance for one attempt, and reports the outcome to the balancer.
type balanceStage struct {
	stageBase
	from     *balancer
	index    int
	latency  time.Duration
	reported bool
	waited   bool // for the body, so the head's timestamp is out of date

	accounted bool // the balancer knows of a response or a failure
}

func (s *balanceStage) forward() l7.Response {
	r := s.r
	r.try = attempt{}
	if err := s.pick(); err != nil {
		r.try.noteError(err, r.grpc)
		return r.fail(err)
	}
	r.attempts++
	r.ex.Record.Endpoint = r.try.endpoint.key.Instance
	r.ex.Deadline = r.times.first()
	if !r.skipPerTry {
		r.ex.Deadline = earlier(r.ex.Deadline, after(r.routing.now, r.routing.to.Timeouts.PerTry))
	}
	s.Response = s.pass()
	return s
}

func (s *balanceStage) pick() *l7.Error {
	r, to := s.r, s.r.routing.to
	switch {
	case to.cluster.Denied != "":
		return &l7.Error{Reason: l7.Denied, Err: errors.New(to.cluster.Denied)} // only the record names a route's target
	case to.cluster.Protocol.Opaque():
		return &l7.Error{
			Reason: l7.NoHealthyInstance,
			Advice: "protocol mismatch; declare the destination's port as http, or route the request to an HTTP port",
			Detail: "the destination's port is declared as " + string(to.cluster.Protocol) + ", so it can't receive HTTP requests",
		}
	case plainUpgrade(r.ex.Upgrade) && to.shares(r.version) && !to.cluster.Upgrade:
		return &l7.Error{Reason: l7.UpgradeRefused, Detail: "the destination uses HTTP/2, which does not support this upgrade"}
	case passed(r.times.first(), r.routing.now):
		return &l7.Error{Reason: l7.Timeout, Err: errTooLate}
	}
	switch r.try.endpoint, s.index = r.routing.pick(false); {
	case s.index == balance.Full:
		return to.overflowed(capPerInstance)
	case s.index == balance.None && to.subset != "":
		return &l7.Error{Reason: l7.NoHealthyInstance, Detail: "in subset " + to.subset, Err: errNoEndpoint}
	case s.index == balance.None:
		return &l7.Error{Reason: l7.NoHealthyInstance, Err: errNoEndpoint}
	}
	s.from, s.reported, s.waited, r.try.zone = to.balancer, false, false, to.zones[s.index]
	s.accounted = false
	r.slots.instance.Store(s.from.endpoints[s.index].state)
	return nil
}

// Head implements l7.Response. A body of known length must arrive in full to count as a success, and gRPC sends its status last.
func (s *balanceStage) Head(w l7.Waker) (*l7.ResponseHead, error) {
	head, err := s.Response.Head(w)
	if pending(err) || err == nil && !final(head) {
		return head, err
	}
	try := &s.r.try
	s.latency = try.answered.Sub(s.r.routing.now)
	if err == nil {
		s.noteResponse()
	}
	if err != nil || try.failed() || head.NoBody || head.Length <= 0 && !s.r.grpc {
		s.report(try.answered)
	}
	return head, err
}

// Next implements l7.Body. A gRPC stream may last for days, so its first message counts as a success. A timeout during the body doesn't
// count against the instance, because the client may be the slow side.
func (s *balanceStage) Next(limit int, w l7.Waker) ([]byte, error) {
	part, err := s.Response.Next(limit, w)
	if broken(err) && s.r.try.reason != l7.Timeout || !s.reported && (complete(err) || err == nil && s.r.grpc) {
		now := s.r.try.answered
		if s.waited || w == nil {
			now = time.Now()
		}
		s.report(now)
	}
	s.waited = true
	return part, err
}

func (s *balanceStage) report(now time.Time) {
	s.reported = true
	if result, ok := s.r.try.result(); ok && !s.externalDeadlineHit(now) && !s.r.failedOutside(result) {
		o := balance.Outcome{Result: result, Now: now, Latency: s.latency}
		if !s.r.try.undelivered { // a connection failure doesn't depend on the user
			o.Key = s.r.routing.hash
		}
		s.r.routing.to.failover.note(s.r.routing.to, o)
		if result == balance.Throttled && s.r.routing.hash != 0 {
			o.Result = balance.Success // one instance gets all of a throttled user's requests, so it can't be compared with the others
		}
		s.accounted = true
		s.from.report(s.index, o)
	}
}

// externalDeadlineHit reports whether an attempt hit a deadline set by an external client. Such an attempt is treated as abandoned
// instead of failed, or any client could get the instance ejected.
func (s *balanceStage) externalDeadlineHit(now time.Time) bool {
	return s.r.ingress.inUse() && s.r.times.clientDeadlineHit(now)
}

// Close implements l7.Response.
func (s *balanceStage) Close() {
	if !s.accounted {
		s.checkHung()
	}
	s.stageBase.Close()
	s.r.plane.telemetry.flows.countAttempt(s.r)
	s.r.slots.releaseInstance()
	s.from = nil
}

// clientCheckInterval is how often the pools check whether an HTTP/1 client is still waiting.
const clientCheckInterval = time.Second

// noteResponse records a response head from the application as evidence that its instance isn't hung.
func (s *balanceStage) noteResponse() {
	r := s.r
	if r.try.reason != l7.None || r.try.code > 0 && r.times.clientDeadlineHit(r.try.answered) {
		return // a proxy responded, or the gRPC library did at the deadline
	}

	s.accounted = true

	state := r.try.endpoint.state
	if state.Responded(r.try.answered) && !r.try.injected {
		state.Sample(callKindOf(r.ex), s.latency)
	}
}

// checkHung counts an attempt that the client abandoned as a failure, if the instance is hung.
func (s *balanceStage) checkHung() {
	r := s.r
	if r.try.began.IsZero() || r.try.injected || r.mirrored || r.failedOutside(balance.NoAnswer) {
		return
	}

	if r.retry.replaying && !r.retry.body.Complete() {
		return // the application may be waiting for the rest of the request
	}

	now := time.Now()
	waited := s.clientWait(now)
	if waited < balance.HangThreshold {
		return
	}

	r.try.hung = s.from.pool.Abandoned(s.index, callKindOf(r.ex), r.try.began, waited)
	if r.try.hung {
		s.from.report(s.index, balance.Outcome{Result: balance.NoAnswer, Now: now, Latency: now.Sub(r.try.began), Key: r.routing.hash})
	}
}

// clientWait returns how long the client waited for a response before it gave up, or 0 if something else ended the attempt.
func (s *balanceStage) clientWait(now time.Time) time.Duration {
	r := s.r

	waited := now.Sub(r.try.began)
	if r.retry.replaying && !r.try.headed {
		waited = min(waited, r.ex.SilentFor()) // excludes the upload
	}

	r.mu.Lock()
	gone := r.canceled == l7.ClientGone || r.try.reason == l7.ClientGone
	r.mu.Unlock()

	_, polled := r.ex.Client.(*l7.ServerConn)

	switch {
	case gone && polled && waited >= balance.HangThreshold:
		return waited - disconnectedFor(r.conn)
	case gone, r.times.clientDeadlineHit(now):
		return waited
	default:
		return 0
	}
}

// disconnectedFor returns an upper bound on the time that it took to notice the disconnect of an HTTP/1 client.
func disconnectedFor(c *connection) time.Duration {
	c.mu.Lock()
	client := c.sides[0]
	c.mu.Unlock()

	socket, ok := sock.Bare(client).(*sock.Conn)
	if !ok {
		return clientCheckInterval
	}

	age, known := socket.LastSegmentAge()
	if !known {
		return clientCheckInterval
	}

	return min(age, clientCheckInterval)
}

// callKindOf classifies a request by its method, its path without IDs, and the names of its query parameters, which often turn a read
// into a long poll. The family disregards all but the first segment of the path.
func callKindOf(ex *l7.Exchange) balance.CallKind {
	mix := func(hash uint64, part string) uint64 { return 31*hash + balance.Hash(part) }
	head := &ex.Request

	base := mix(balance.Hash(view(head.Method)), ex.Upgrade)
	if ex.IsGRPC() {
		method := mix(base, view(head.Path))
		return balance.CallKind{Exact: method, Family: method}
	}

	for parameter := range strings.SplitSeq(view(head.RawQuery), "&") {
		name, _, _ := strings.Cut(parameter, "=")
		base += balance.Hash(withoutID(name))
	}

	kind := balance.CallKind{Exact: base, Family: base}
	rest := strings.TrimPrefix(view(head.Path), "/")
	if first, _, ok := strings.Cut(rest, "/"); ok {
		kind.Family = mix(base, withoutID(first))
	}

	for segment := range strings.SplitSeq(rest, "/") {
		kind.Exact = mix(kind.Exact, withoutID(segment))
		kind.Family = mix(kind.Family, "/")
	}

	return kind
}

func withoutID(word string) string {
	if strings.ContainsAny(word, "0123456789") {
		return "*"
	}

	return word
}

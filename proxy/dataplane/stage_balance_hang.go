package dataplane

import (
	"strings"
	"time"

	"github.com/meshd/meshd/proxy/balance"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/sock"
)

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

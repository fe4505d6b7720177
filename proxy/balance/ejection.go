package balance

import (
	"cmp"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// failuresToEject is how many connections in a row must fail. One refused connection may be a restart; five are a dead instance.
	failuresToEject = 5
	// hangToEject is how long a connection attempt must hang to eject an endpoint immediately, if nothing else succeeded there in the
	// meantime. Requests avoid an endpoint with one already waiting, so five timeouts would have to happen sequentially.
	hangToEject = 900 * time.Millisecond
	// probeWindow is how long a probe may take before another one starts. It is longer than any attempt to connect.
	probeWindow = 10 * time.Second
)

// Ejection configures outlier ejection: when failed responses eject an endpoint, and how long an ejection lasts. Zero fields use the
// defaults.
type Ejection struct {
	// Disabled turns off ejection for failed responses. Failed connections still cause ejection.
	Disabled bool
	// An endpoint is suspect after Failures in a row (5), or with less than SuccessPercent (80) of at least MinRequests (5) in 10 s.
	Failures, SuccessPercent, MinRequests int
	// Margin is how many percentage points a suspect's success rate must be below the others' (default 20).
	Margin int
	// MaxPercent is the maximum share of a pool that can be ejected (default 50). One endpoint can always be ejected, but never the last.
	MaxPercent int
	// MinBackoff is the length of the first ejection; 1 s. Each further one lasts twice as long, up to MaxBackoff; 5 min.
	MinBackoff, MaxBackoff time.Duration
}

func (e Ejection) withDefaults() Ejection {
	e.Failures, e.SuccessPercent, e.MinRequests = cmp.Or(e.Failures, 5), cmp.Or(e.SuccessPercent, 80), cmp.Or(e.MinRequests, 5)
	e.Margin, e.MaxPercent = cmp.Or(e.Margin, 20), cmp.Or(e.MaxPercent, 50)
	e.MinBackoff = cmp.Or(e.MinBackoff, time.Second)
	e.MaxBackoff = max(cmp.Or(e.MaxBackoff, 5*time.Minute), e.MinBackoff)
	return e
}

// Reason is why an endpoint was ejected. The values are used as metric labels.
type Reason string

// The reasons.
const (
	ConnectFailed       Reason = "connect-failed"
	ConsecutiveFailures Reason = "consecutive-failures"
	SuccessRate         Reason = "success-rate"
)

// Change describes how a report changed an endpoint's state. The zero value means no change.
type Change struct {
	// Backoff is the duration of the ejection, if the endpoint was ejected.
	Backoff time.Duration
	// Returned indicates that the ejection ended. The endpoint regains its share gradually.
	Returned bool
}

// ejection is the part of a State that tracks whether an endpoint is ejected. The zero value is not ejected.
type ejection struct {
	until     atomic.Int64 // unix nanoseconds: when an ejected endpoint may be probed; 0 if it is not ejected
	failures  atomic.Int32 // connections that failed in a row
	refused   atomic.Bool  // the last failure was between the endpoint's proxy and its application
	changed   atomic.Int64 // unix nanoseconds: when it was last ejected or came back
	connected atomic.Int64 // unix nanoseconds: when it last accepted a connection

	failedProbeKey atomic.Uint64 // the hash key of the last probe that failed in this ejection, or 0

	// mu is for changes, which are rare.
	mu      sync.Mutex
	probing bool
	backoff time.Duration // of the last ejection
	reason  Reason
	cause   error
}

// ConnectFailed notes that the endpoint could not be connected to, how long the attempt took, and why it failed. The fifth failure in a
// row ejects it, and so does the failure of a probe. Failures of an endpoint that is ejected and not being probed are ignored.
func (s *State) ConnectFailed(now time.Time, took time.Duration, cause error, cfg Ejection) Change {
	s.refused.Store(false)
	if took >= hangToEject && max(s.connected.Load(), s.answers.succeeded.Load()) < now.Add(-took).UnixNano() {
		s.failures.Store(failuresToEject)
	}
	return s.unreachable(now, cause, cfg.withDefaults())
}

func (s *State) unreachable(now time.Time, cause error, cfg Ejection) Change {
	// Reset the latency, so that requests that died with the endpoint don't divert the attempts needed to eject it. Those are safe to retry.
	s.latency.forget()
	if !s.Ejected() && s.failures.Add(1) < failuresToEject {
		return Change{}
	}
	return s.eject(now, ConnectFailed, cause, cfg)
}

// Connected records that the endpoint's proxy accepted a connection. For a TCP session, that is a full success. An HTTP connection
// says nothing about the application, so it clears only failures to connect to the proxy.
func (s *State) Connected(now time.Time, session bool) Change {
	s.connected.Store(now.UnixNano())
	if !session && s.refused.Load() {
		return Change{}
	}
	s.failures.Store(0)
	if !s.Ejected() {
		return Change{}
	}
	if reason, _ := s.Cause(); !session && reason != ConnectFailed {
		return Change{}
	}
	return s.restore(now)
}

// eject ejects the endpoint, unless it is already ejected and not being probed.
func (e *ejection) eject(now time.Time, reason Reason, cause error, cfg Ejection) Change {
	e.mu.Lock()
	defer e.mu.Unlock()
	switch {
	case e.Ejected() && !e.probing:
		return Change{}
	case !e.Ejected() && now.UnixNano()-e.changed.Load() > int64(cfg.MaxBackoff): // it has been healthy for a long time
		e.backoff = 0
	}
	e.backoff = min(max(2*e.backoff, cfg.MinBackoff), cfg.MaxBackoff)
	// Callers that lost an endpoint at the same moment must not all return to it at the same moment.
	backoff := e.backoff - rand.N(max(e.backoff/4, 1)) //nolint:gosec // no secrecy needed
	e.probing, e.reason, e.cause = false, reason, cause
	e.changed.Store(now.UnixNano())
	e.until.Store(now.Add(backoff).UnixNano())
	return Change{Backoff: backoff}
}

// restore ends an ejection and clears the failure history, except for the backoff duration.
func (s *State) restore(now time.Time) Change {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.Ejected() {
		return Change{}
	}
	s.probing = false
	s.failedProbeKey.Store(0)
	s.failures.Store(0)
	s.answers.forget()
	s.latency.forget()
	s.start(now)
	s.changed.Store(now.UnixNano())
	s.until.Store(0)
	return Change{Returned: true}
}

// Cause returns the reason for the endpoint's last ejection, and the error behind it. Both are zero if it was never ejected.
func (e *ejection) Cause() (Reason, error) {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.reason, e.cause
}

// Ejected reports whether the endpoint is out of use. It stays so while it is probed.
func (e *ejection) Ejected() bool { return e.until.Load() != 0 }

// Out reports whether the endpoint is out of use and its back-off has not ended. After the back-off it may work again, which only the
// next request finds out.
func (e *ejection) Out(now time.Time) bool { return e.Ejected() && !e.due(now.UnixNano()) }

// probe reports whether the caller's request should be used to test if an ejected endpoint has recovered.
func (e *ejection) probe(now int64) bool {
	if !e.due(now) {
		return false
	}
	e.mu.Lock()
	defer e.mu.Unlock()
	if !e.due(now) {
		return false
	}
	e.probing = true
	e.changed.Store(min(e.changed.Load(), now))
	e.until.Store(now + int64(probeWindow))
	return true
}

// due reports whether a probe may start. An ejection time far in the future means that the clock was set back.
func (e *ejection) due(now int64) bool {
	until := e.until.Load()
	return until != 0 && (until <= now || e.changed.Load()-now > int64(5*time.Minute))
}

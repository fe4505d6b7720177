// Package clockskew compares a host's clock with its server's, so that an operator can correct it before certificates
// are rejected. See agent/DESIGN.md.
package clockskew

import (
	"fmt"
	"sync"
	"time"

	"github.com/meshd/meshd/catalog"
)

const (
	problemCode catalog.ProblemCode = "clock"

	// tolerance is the skew that earns a warning. Certificates are backdated by five times as much.
	tolerance = time.Minute
	// recovered is the skew below which the warning clears, so that a clock near the tolerance doesn't flap.
	recovered = 50 * time.Second
	// maxAge is how long a measurement counts as evidence of a correct clock.
	maxAge = 30 * time.Second
)

// Monitor tracks the skew of the host's clock. The zero value is ready to use. It is safe for concurrent use.
type Monitor struct {
	mu sync.Mutex
	// skew is how far the host's clock is ahead of the clock on server, to the minute. It is zero without a warning.
	skew   time.Duration
	server string
	// confirmed is when a measurement last proved that the clock is correct.
	confirmed time.Time
}

// Observe records that a server's clock showed serverTime at some moment between sent and now on the host's clock.
// That bounds the skew from both sides. Delay anywhere only widens the bounds, so it can't be mistaken for skew.
func (m *Monitor) Observe(server string, sent, serverTime time.Time) {
	now := time.Now()

	m.mu.Lock()
	defer m.mu.Unlock()

	least, most := sent.Sub(serverTime), now.Sub(serverTime)
	if least > most {
		return // the clock was set back in between
	}

	limit := tolerance
	if m.skew != 0 {
		limit = recovered
	}

	switch {
	case least > tolerance:
		m.warn(server, least)
	case most < -tolerance:
		m.warn(server, most)
	case least >= -limit && most <= limit:
		m.skew, m.confirmed = 0, now
	}
}

// warn records a proven skew. It ignores small changes, because each new text costs the servers a write.
func (m *Monitor) warn(server string, skew time.Duration) {
	if (skew - m.skew).Abs() >= recovered {
		m.skew = skew.Round(time.Minute)
	}

	m.server = server
}

// Passed reports whether a recent measurement proved that the clock is correct.
func (m *Monitor) Passed() bool {
	m.mu.Lock()
	defer m.mu.Unlock()

	return m.skew == 0 && time.Since(m.confirmed) < maxAge
}

// Problems returns a warning if the clock is off. It outlasts the connection, which a wrong clock may prevent.
func (m *Monitor) Problems() []catalog.Problem {
	m.mu.Lock()
	defer m.mu.Unlock()

	if m.skew == 0 {
		return nil
	}

	kind, direction := catalog.ProblemKind("ahead"), "ahead of"
	risk := "certificates and tokens expire early on this host"

	if m.skew < 0 {
		kind, direction = "behind", "behind"
		risk = "a host that is over 5 minutes behind rejects new certificates"
	}

	return []catalog.Problem{{
		Code: problemCode, Kind: kind, Subject: m.server, Severity: catalog.SeverityWarning,
		Text: fmt.Sprintf("the clock is out of sync: it is about %s %s the clock on server %s; %s → synchronize both clocks with NTP",
			m.skew.Abs(), direction, m.server, risk),
	}}
}

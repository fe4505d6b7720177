// Package alert detects problems in the mesh.
//
// Analyze finds problems in the state and the traffic, and groups symptoms under their root cause. A Monitor feeds its verdicts to each
// alert's lifecycle. See DESIGN.md.
package alert

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"time"
	"unicode"

	"github.com/meshd/meshd/internal/abbrev"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/diagnosis"
	"github.com/meshd/meshd/server/internal/lifecycle"
	"github.com/meshd/meshd/server/internal/query"
)

const (
	// freshFor is how long the result of a scan is cached.
	freshFor = time.Second
	// cheapScan is the duration below which a user's request repeats a background scan.
	cheapScan = 500 * time.Millisecond
	// lookTimeout limits a scan, apart from the time to read a backlog of responses. Each source has a shorter timeout.
	lookTimeout = 8 * time.Second
	// maxUserWait is how long a request waits for a scan if the previous one is recent. API clients give up after 10 s.
	maxUserWait = lookTimeout + time.Second
	// maxText limits the length of each text field in an alert.
	maxText = 400
)

// A Source returns the problems that it currently detects. Findings without a code are dropped.
type Source func(ctx context.Context, now time.Time) []client.Alert

// A Detector returns its observations by alert ID, given the states after the previous scan. An alert that it omits is good.
type Detector func(ctx context.Context, states lifecycle.Table, now time.Time) map[string]lifecycle.Observation

// Facts returns a Detector for a source whose alerts need no analysis.
func Facts(source Source) Detector {
	return func(ctx context.Context, _ lifecycle.Table, now time.Time) map[string]lifecycle.Observation {
		seen := map[string]lifecycle.Observation{}
		for _, a := range source(ctx, now) {
			if a.Code != "" {
				seen[a.ID] = lifecycle.Observation{Evidence: lifecycle.Bad, Alert: complete(a)}
			}
		}

		return seen
	}
}

// A Ledger shares the states of alerts among the servers. Only a server that is on duty records its scans.
type Ledger interface {
	Term() lifecycle.Term
	// States returns a table that the caller may modify.
	States(now time.Time) lifecycle.Table
	Record(scan lifecycle.Scan, leader bool)
}

// A Monitor runs a detector on demand, and steps the lifecycle of each alert. It is safe for concurrent use.
type Monitor struct {
	detect Detector
	hold   time.Duration
	ledger Ledger
	// previous holds the previous scan during a scan that may outlast maxUserWait.
	previous atomic.Pointer[finishedScan]
	turn     chan struct{} // held during a scan; guards the remaining fields

	latest   lifecycle.Scan
	term     lifecycle.Term
	finished time.Time
	// repeatable is set if the latest scan was a cheap one in the background. It must not hide a change that a user has just made.
	repeatable bool
}

type finishedScan struct {
	alerts   []client.Alert
	finished time.Time
}

// staleAlerts returns the scan's alerts and a warning that they are out of date. The warning is an alert, so that every
// client shows it, and none reports "no active alerts".
func (s *finishedScan) staleAlerts() []client.Alert {
	return append(slices.Clip(s.alerts), client.Alert{
		ID: diagnosis.CodeStale, Code: diagnosis.CodeStale, Severity: client.FactWarn, Since: s.finished,
		Summary: fmt.Sprintf("this list of alerts is %s old", time.Since(s.finished).Round(time.Second)),
		Cause:   "the server has not finished its current scan",
		Remedy:  "try again, and check the server's CPU load if this persists",
	})
}

// NewMonitor returns a Monitor whose alerts fire and resolve after a hold time. ledger is nil if no other server shares them.
func NewMonitor(detect Detector, hold time.Duration, ledger Ledger) *Monitor {
	return &Monitor{detect: detect, hold: hold, ledger: ledger, turn: make(chan struct{}, 1)}
}

// Alerts returns the active alerts for a user's request, most severe first. It ignores the cancellation of ctx, because other callers
// share the result, which must not be modified. If a scan takes too long, it returns the previous scan's alerts and a
// warning that says so.
func (m *Monitor) Alerts(ctx context.Context) []client.Alert {
	scanned := make(chan []client.Alert, 1)
	go func() { scanned <- m.scan(context.WithoutCancel(ctx), false).Alerts }()

	select {
	case alerts := <-scanned:
		return alerts
	case <-time.After(maxUserWait):
	}

	if previous := m.previous.Load(); previous != nil {
		return previous.staleAlerts()
	}

	return <-scanned
}

// Poll returns a recent scan for background work, or the zero Scan if ctx ends.
func (m *Monitor) Poll(ctx context.Context) lifecycle.Scan { return m.scan(ctx, true) }

func (m *Monitor) scan(ctx context.Context, background bool) lifecycle.Scan {
	asked := time.Now() // requests that queue behind a scan all share it

	select {
	case m.turn <- struct{}{}:
		defer func() { <-m.turn }()
	case <-ctx.Done():
		return lifecycle.Scan{}
	}

	now, term := time.Now(), m.term
	if m.ledger != nil {
		term = m.ledger.Term()
	}
	if term == m.term && asked.Sub(m.finished) < freshFor && (background || !m.repeatable) {
		return m.latest
	}

	// Without recent alerts to show users meanwhile, a prompt scan is better than a complete one.
	withTimeout := context.WithTimeout
	if now.Sub(m.finished) < TrafficWindow {
		withTimeout = query.WithElasticTimeout
		m.previous.Store(&finishedScan{alerts: m.latest.Alerts, finished: m.finished})
		defer m.previous.Store(nil)
	}

	limited, cancel := withTimeout(ctx, lookTimeout)
	defer cancel()

	states := m.states(term, now)
	seen := m.detect(limited, states, now)
	if ctx.Err() != nil {
		return lifecycle.Scan{}
	}

	m.latest, m.term = states.Step(seen, term.Blind(now), m.hold, now), term
	m.finished, m.repeatable = time.Now(), background && time.Since(now) < cheapScan

	if !term.Started.IsZero() && term == m.ledger.Term() {
		m.ledger.Record(m.latest, term.Leader)
	}

	return m.latest
}

// states returns the newest version of each alert's state. After an election or a pause, only the replicated ones count.
func (m *Monitor) states(term lifecycle.Term, now time.Time) lifecycle.Table {
	if m.ledger == nil {
		return m.latest.States
	}

	states := m.ledger.States(now)
	states.Resume(term)
	if term != m.term || now.Sub(m.finished) > lifecycle.ReturnWindow {
		return states
	}

	for id, own := range m.latest.States {
		if !states[id].Updated.After(own.Updated) {
			states[id] = own
		}
	}

	return states
}

// complete reduces each text field, which may include host-supplied text, to one line, and ensures that the alert has a next step.
func complete(a client.Alert) client.Alert {
	for _, text := range []*string{&a.Summary, &a.Cause, &a.Remedy} {
		*text = strings.Join(strings.FieldsFunc(*text, func(r rune) bool { return unicode.IsSpace(r) || unicode.IsControl(r) }), " ")
		*text = abbrev.Text(*text, maxText)
	}
	switch {
	case a.Command != "":
	case a.Node != "":
		a.Command = shell.Command("meshctl check --node %s", a.Node)
	case a.Server != "":
		a.Command = "meshctl members -o wide"
	}
	return a
}

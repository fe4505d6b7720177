//go:build integration

package incidents_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/meshd/meshd/server/client"
)

// A cause describes the alert that an incident should raise. Empty fields match anything.
type cause struct {
	// code may list several codes, separated by spaces, if the alert changes as the incident unfolds.
	code, service, source, node string
	// mentions must appear in the alert's summary or explanation.
	mentions string
}

func (c cause) matches(a client.Alert) bool {
	same := func(want, got string) bool {
		return want == "" || slices.Contains(strings.Fields(want), strings.TrimPrefix(got, "default/"))
	}
	return same(c.code, a.Code) && same(c.service, a.Service) && same(c.source, a.Source) && same(c.node, a.Node) &&
		strings.Contains(a.Summary+"\n"+a.Cause, c.mentions)
}

// A watcher polls the alerts every second, and logs each change. It fails the test for any top-level alert that isn't expected.
type watcher struct {
	m *mesh

	mu sync.Mutex
	// expected is nil while the shop is healthy. start is when it was set, or when watching started.
	expected *cause
	start    time.Time
	repaired bool
	active   []client.Alert
	verdict  verdict
}

// A verdict summarizes how well the alerts have done so far.
type verdict struct {
	// detected is the time until the first alert in the list named the cause, or 0 if it hasn't yet.
	detected time.Duration
	// wrong lists the IDs of unexpected top-level alerts.
	wrong []string
	// active is the number of alerts in the last poll, and named is whether the first of them named the cause.
	active int
	named  bool
}

func (m *mesh) watch() *watcher {
	w := &watcher{m: m, start: time.Now()}
	background(m.t, func(ctx context.Context) {
		for tick := time.Tick(time.Second); ; <-tick {
			list, err := m.api.Alerts(ctx)
			if ctx.Err() != nil {
				return
			}
			if err != nil {
				m.t.Errorf("poll the alerts: %v", err)
				continue
			}
			w.judge(list.Alerts)
		}
	})
	return w
}

func (w *watcher) expect(c cause) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.expected, w.start = &c, time.Now()
}

func (w *watcher) expectRecovery() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.repaired = true
}

func (w *watcher) result() verdict {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.verdict
}

func (w *watcher) judge(alerts []client.Alert) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.repaired { // a repair doesn't bring back lost data, so that warning outlasts its cause
		alerts = slices.DeleteFunc(alerts, func(a client.Alert) bool { return a.Code == "data_lost" })
	}
	elapsed, v := time.Since(w.start), &w.verdict
	right := func(a client.Alert) bool { return w.expected != nil && a.CausedBy == "" && w.expected.matches(a) }
	v.active, v.named = len(alerts), len(alerts) > 0 && right(alerts[0])
	if v.named && v.detected == 0 {
		v.detected = elapsed
	}
	for _, a := range alerts {
		if slices.ContainsFunc(w.active, func(old client.Alert) bool { return old.ID == a.ID && old.CausedBy == a.CausedBy }) {
			continue
		}
		switch {
		case right(a):
			w.m.t.Logf("%3.0fs cause    %s: %s (%s)", elapsed.Seconds(), a.ID, a.Summary, a.Cause)
		case slices.ContainsFunc(alerts, func(parent client.Alert) bool { return parent.ID == a.CausedBy }):
			w.m.t.Logf("%3.0fs symptom  %s, caused by %s", elapsed.Seconds(), a.ID, a.CausedBy)
		default:
			w.m.t.Errorf("%3.0fs WRONG    %s: %s (%s)", elapsed.Seconds(), a.ID, a.Summary, a.Cause)
			v.wrong = append(v.wrong, a.ID)
		}
	}
	for _, old := range w.active {
		if !slices.ContainsFunc(alerts, func(a client.Alert) bool { return a.ID == old.ID }) {
			w.m.t.Logf("%3.0fs resolved %s", elapsed.Seconds(), old.ID)
		}
	}
	w.active = alerts
}

func (v verdict) String() string {
	took := "never"
	if v.detected > 0 {
		took = v.detected.Round(time.Second).String()
	}
	return fmt.Sprintf("%-6s wrong alerts: %q", took, v.wrong)
}

package check

import (
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/abbrev"
	"github.com/meshd/meshd/internal/causes"
)

// MaxOutput is the most output kept for a check, in bytes. It matches Consul's limit.
const MaxOutput = 4 << 10

// State is the state of one check.
type State struct {
	Name string            `json:"name"`
	Kind catalog.CheckKind `json:"kind"`
	// Role is the role that the check determines. Such a check doesn't affect the instance's health.
	Role string `json:"role,omitempty"`
	// Health is the check's status after thresholds are applied.
	Health catalog.Health `json:"health"`
	// Since is when Health last changed.
	Since time.Time `json:"since"`
	// Reason is the output of the run that changed Health.
	Reason string `json:"reason,omitempty"`
	// Output and Ran are the output and time of the latest run. They are zero before the first run.
	Output string    `json:"output,omitempty"`
	Ran    time.Time `json:"ran,omitzero"`
	// Phase is what a KindListen check knows about Addresses. Both let it continue after a restart of the agent.
	Phase     causes.ListenPhase `json:"phase,omitempty"`
	Addresses string             `json:"addresses,omitempty"`
}

// CheckState returns the state that is sent to the servers: the status and its reason.
func (s State) CheckState() catalog.CheckState {
	published := catalog.CheckState{Name: s.Name, Health: s.Health, Output: s.Reason, Since: s.Since}
	if !s.Health.Usable() {
		published.Code = string(s.Phase)
	}

	return published
}

// continues reports whether s can be the starting state of a check. A result for one role says nothing about another.
func (s State) continues(c catalog.Check) bool {
	return s.Name == c.Name && s.Kind == c.Kind() && s.Role == c.Role
}

// tracker turns results into a health status. It never reads the clock: callers pass in the time.
type tracker struct {
	check     catalog.Check // with defaults
	state     State
	successes int
	failures  int
}

// newTracker starts from an earlier state of the same check, if there is one, so that an agent restart doesn't turn a
// healthy instance critical. As in Consul, the very first result takes effect regardless of the thresholds.
func newTracker(c catalog.Check, earlier *State, now time.Time) *tracker {
	c = c.WithDefaults()
	t := &tracker{check: c, state: State{
		Name: c.Name, Kind: c.Kind(), Role: c.Role, Health: catalog.HealthCritical, Since: now,
		Reason: "not checked yet",
	}}
	if c.Kind() == catalog.CheckTTL {
		t.state.Reason += ": no update from the application"
	}
	if earlier != nil && earlier.continues(c) {
		t.state = *earlier
	}
	if t.state.Ran.IsZero() || c.Role != "" { // a role may have moved while the agent was down
		t.successes, t.failures = t.check.SuccessBeforePassing, t.check.FailuresBeforeCritical
	}
	return t
}

// observe records one result and reports whether the status or its reason changed.
func (t *tracker) observe(r result, now time.Time) bool {
	output, first := clip(r.output), t.state.Ran.IsZero()
	t.state.Output, t.state.Ran = output, now
	verdict := t.verdict(r.health)
	if verdict == t.state.Health {
		if first {
			t.state.Reason = output // instead of "not checked yet"
		}
		return first
	}
	t.state.Health, t.state.Since, t.state.Reason = verdict, now, output
	return true
}

// verdict applies the thresholds. As in Consul, a warning counts as a success. The status is unchanged
// until enough consecutive results agree.
func (t *tracker) verdict(h catalog.Health) catalog.Health {
	if t.check.Kind() == catalog.CheckTTL {
		return h
	}
	if h.Usable() {
		t.successes, t.failures = t.successes+1, 0
		if t.successes >= t.check.SuccessBeforePassing {
			return h
		}
		return t.state.Health
	}
	t.failures, t.successes = t.failures+1, 0
	switch {
	case t.failures >= t.check.FailuresBeforeCritical:
		return catalog.HealthCritical
	case t.failures >= t.check.FailuresBeforeWarning && t.state.Health == catalog.HealthPassing:
		return catalog.HealthWarning
	default:
		return t.state.Health
	}
}

// clip makes output safe to store and display: valid UTF-8, no control characters except newline and tab, and at most MaxOutput bytes.
func clip(s string) string {
	s = strings.ToValidUTF8(s, "\uFFFD")
	s = strings.Map(func(r rune) rune {
		if r == '\n' || r == '\t' || r >= 0x20 && r != 0x7f && (r < 0x80 || r > 0x9f) {
			return r
		}
		return -1
	}, s)
	return abbrev.Text(s, MaxOutput)
}

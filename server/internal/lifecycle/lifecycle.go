// Package lifecycle is the state machine that decides when an alert fires and resolves. It has no clock and does no I/O, and its state is
// plain data, so any server can take the next step. See server/alert/DESIGN.md.
package lifecycle

import (
	"cmp"
	"encoding/json"
	"maps"
	"time"

	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/diagnosis"
)

const (
	// Retention is how long the state of a resolved alert is kept. It is also the longest hold time.
	Retention = time.Hour
	// Warmup is how long a new leader waits for hosts to reconnect before it trusts the absence of a problem.
	Warmup = 10 * time.Second
	// ReturnWindow is how soon an alert must return to count as the same problem.
	ReturnWindow = time.Minute
	// maxUnproven is how long an alert stays active without evidence. By then, the trend detector has found any slowdown that lasts.
	maxUnproven = 10 * time.Minute
	// minLinger is the shortest time that a damped alert outlasts its problem.
	minLinger = 30 * time.Second
	// A problem recurs if it returns after a pause between these limits.
	minPause, maxPause = 15 * time.Second, 330 * time.Second
)

// A Phase is a stage of the lifecycle: pending → firing ⇄ recovering → resolved.
type Phase string

// The phases. Receivers are notified when an alert is Firing, and again when it is Resolved.
const (
	Pending    Phase = "pending"
	Firing     Phase = "firing"
	Recovering Phase = "recovering"
	Resolved   Phase = ""
)

// Evidence is a detector's verdict on a problem.
type Evidence string

// The verdicts. NoEvidence neither starts nor ends an alert.
const (
	Good       Evidence = ""
	Bad        Evidence = "bad"
	NoEvidence Evidence = "no-evidence"
)

// Damping selects how an alert stays active between occurrences of its problem.
type Damping uint8

// The kinds of damping.
const (
	Undamped     Damping = iota
	Flapping             // for minLinger, once it has returned within ReturnWindow
	Intermittent         // while its Rhythm is active
)

// An Observation is what one scan found out about one alert. The zero value means that the problem is gone.
type Observation struct {
	Evidence Evidence
	Damping  Damping
	Alert    client.Alert
	// Starting is set if the problem is a normal part of a first deployment so far.
	Starting bool
	// EndReason and ClearSince apply to the first Good observation. EndReason is a value of client.Alert.EndReason.
	// ClearSince is set if the problem ended before that could be proven, so that the hold time counts from then.
	EndReason  string
	ClearSince time.Time
	// Memo is what the detector needs for its next verdict. It is opaque here.
	Memo json.RawMessage
}

// Progress follows a condition through the phases.
type Progress struct {
	Phase Phase `json:"phase,omitempty"`
	// Active reports whether the condition held at the last step. It has held from Steady to Last, ignoring gaps up to the hold time.
	Active bool      `json:"active,omitempty"`
	Steady time.Time `json:"steady,omitzero"`
	Last   time.Time `json:"last,omitzero"`
	// Resumed is when a server took over, if none had been watching since Last. That gap doesn't count toward the hold time.
	Resumed time.Time `json:"resumed,omitzero"`
	// Cleared is when the problem ended, if that was before Last.
	Cleared time.Time `json:"cleared,omitzero"`
}

func (p Progress) step(active bool, hold time.Duration, now time.Time) Progress {
	// Abs keeps a clock that was set back from delaying notifications.
	switch {
	case active && p.Phase == Resolved && hold > 0:
		p.Phase, p.Steady = Pending, now
	case active && now.Sub(p.Steady).Abs() >= hold:
		p.Phase = Firing
	case !active && now.Sub(cmp.Or(p.Cleared, p.Last)).Abs() > hold && now.Sub(p.Resumed).Abs() > hold:
		p.Phase = Resolved
	case !active && p.Phase == Firing:
		p.Phase = Recovering
	}

	p.Active = active
	if active {
		p.Last, p.Resumed, p.Cleared = now, time.Time{}, time.Time{}
	}

	return p
}

// State is everything that the servers remember about an alert. The zero value is an alert that has never been active.
type State struct {
	// Alert is the latest description. The incident record has its own copy.
	Alert client.Alert `json:"-"`
	Progress
	// Failure is the alert's progress for the receivers that want only failures.
	Failure Progress `json:"failure,omitzero"`
	// Starting alerts are listed, but neither recorded nor sent.
	Starting bool `json:"-"`

	Evidence    Evidence        `json:"evidence,omitempty"`
	EndReason   string          `json:"end_reason,omitempty"`
	Returned    bool            `json:"returned,omitempty"`
	Occurrences Rhythm          `json:"occurrences,omitzero"`
	Memo        json.RawMessage `json:"memo,omitempty"`
	// Updated orders the versions of a state that different servers have.
	Updated time.Time `json:"updated"`
}

// StaysActive reports whether the alert would be active after an observation.
func (s State) StaysActive(o Observation, now time.Time) bool {
	sinceBad := now.Sub(s.Occurrences.Last)
	unproven := o.Evidence == NoEvidence && sinceBad <= maxUnproven
	damped := o.Damping == Flapping && s.Returned && sinceBad < minLinger || o.Damping == Intermittent && s.Occurrences.Active(now)

	return o.Evidence == Bad || s.Active && (unproven || damped)
}

// next returns the state after an observation. An alert must be active for the hold time to fire, and inactive as long to resolve.
// failing is set if it or one of its symptoms is a failure.
func (s State) next(o Observation, failing bool, hold time.Duration, now time.Time) State {
	now = now.UTC()
	active := s.StaysActive(o, now)

	if o.Evidence == Bad {
		if pause := now.Sub(s.Occurrences.Last); s.Evidence != Bad {
			s.Returned = pause <= ReturnWindow
			if pause >= minPause {
				s.Occurrences.Add(now, maxPause)
			}
		}
		s.Occurrences.Last = now
	}

	if active {
		if s.Active || now.Sub(s.Last) <= ReturnWindow {
			o.Alert.Since = s.Alert.Since
		}
		s.Starting = o.Starting && (s.Starting || !s.Active)

		// A symptom often outlasts its cause briefly, so it needs a hold time of its own.
		if s.Alert.CausedBy != "" && o.Alert.CausedBy == "" {
			s.Phase, s.Steady = Pending, now
		}

		s.Alert = o.Alert
		s.Alert.Since = cmp.Or(o.Alert.Since, now).UTC()
	}

	if s.Active && s.Evidence != Good {
		s.EndReason = o.EndReason
		if !active && o.ClearSince.Before(s.Last) {
			s.Cleared, s.Failure.Cleared = o.ClearSince.UTC(), o.ClearSince.UTC()
		}
	} else if o.Evidence == Bad {
		s.EndReason = ""
	}

	s.Evidence, s.Memo = o.Evidence, o.Memo
	s.Progress = s.step(active, hold, now)
	s.Failure = s.Failure.step(active && failing, hold, now)
	s.Updated = s.Updated.Add(time.Nanosecond) // it must advance even if another server's clock is ahead
	if now.After(s.Updated) {
		s.Updated = now
	}

	return s
}

// Until returns the state as if its last observation had been repeated until a time. A state therefore needs replicating only if it changes.
func (s State) Until(at time.Time) State {
	if s.Active {
		s.Last = at
	}
	if s.Failure.Active {
		s.Failure.Last = at
	}
	if s.Evidence == Bad {
		s.Occurrences.Last = at
	}

	return s
}

// A Table holds the state of each alert by its ID.
type Table map[string]State

// Resume makes the alerts that were active before a term wait for the hold time from its start. Recovering alerts keep their progress,
// so that frequent elections can't keep them from resolving.
func (t Table) Resume(term Term) {
	for id, s := range t {
		if s.Active && s.Last.Before(term.Started) {
			s.Resumed, s.Failure.Resumed = term.Started.UTC(), term.Started.UTC()
			t[id] = s
		}
	}
}

// A Term is a server's time on duty, as the leader or as its deputy. The zero value means that the server is off duty.
type Term struct {
	Started time.Time
	Leader  bool
}

// Blind reports whether a problem may be missing from a scan only because the hosts aren't connected to the server on duty.
func (t Term) Blind(now time.Time) bool {
	return !t.Started.IsZero() && (!t.Leader || now.Sub(t.Started) < Warmup)
}

// A Scan is the result of one step of all alerts. It must not be modified.
type Scan struct {
	// Alerts lists the alerts that the scan found or held, most severe first.
	Alerts []client.Alert
	States Table
	// Blind scans end nothing; see Term.Blind.
	Blind bool
}

// Step applies the observations of one scan, by alert ID. It doesn't modify the table.
func (t Table) Step(seen map[string]Observation, blind bool, hold time.Duration, now time.Time) Scan {
	next, failing := Table{}, map[string]bool{}
	for id, o := range seen {
		next[id] = State{}
		if o.Alert.Severity == client.FactFail {
			failing[id], failing[o.Alert.CausedBy] = true, true
		}
	}
	maps.Copy(next, t)

	var active []client.Alert
	for id, before := range next {
		switch after := before.next(seen[id], failing[id], hold, now); {
		case after.Active:
			next[id] = after
			active = append(active, after.Alert)
		case blind:
		case !before.Active && after.Phase == Resolved && now.Sub(after.Last) > Retention:
			delete(next, id)
		default:
			next[id] = after
		}
	}

	return Scan{Alerts: diagnosis.Ranked(active), States: next, Blind: blind}
}

// A Rhythm is a run of related occurrences of a problem.
type Rhythm struct {
	Count int       `json:"count"`
	First time.Time `json:"first"`
	Last  time.Time `json:"last"`
	// Pause is the longest time between two of them.
	Pause time.Duration `json:"pause,omitempty"`
}

// Add records a later occurrence. One that comes after more than limit starts a new run, unless the run is still active.
func (r *Rhythm) Add(at time.Time, limit time.Duration) {
	pause := at.Sub(r.Last)
	if r.Count == 0 || pause > limit && !r.Active(at) {
		*r = Rhythm{Count: 1, First: at, Last: at}
		return
	}

	r.Count, r.Last, r.Pause = r.Count+1, at, max(r.Pause, min(pause, limit))
}

// Active reports whether there have been at least three occurrences, and the next one may still come.
func (r *Rhythm) Active(now time.Time) bool {
	return r.Count >= 3 && now.Sub(r.Last) < max(2*r.Pause, minLinger)
}

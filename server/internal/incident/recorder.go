package incident

import (
	"reflect"
	"slices"
	"time"

	"github.com/meshd/meshd/internal/fair"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/lifecycle"
)

const (
	// maxMemo limits the detector's part of a state, which must leave room for the rest of the record.
	maxMemo = maxRecordBytes / 2
	// maxUnobserved is how long an open record can go without a sighting, as when all servers are down, and still be continued.
	maxUnobserved = 24 * time.Hour
	// maxCommand limits the command in a record. A longer one is dropped, because a part of it would be unsafe to run.
	maxCommand = 2000
)

// States returns the replicated state of each recent alert.
func (l *Log) States(now time.Time) lifecycle.Table {
	states := lifecycle.Table{}

	for _, entries := range l.snapshot() {
		e := entries[len(entries)-1]
		if e.Ended && now.Sub(e.Last) > lifecycle.Retention {
			continue
		}

		s := e.State
		if s.Updated.IsZero() { // the stored record has no State; the next step derives the phase from these times
			s.Updated = e.Last
			s.Progress = lifecycle.Progress{Phase: lifecycle.Pending, Active: !e.Ended, Steady: e.Steady, Last: e.Last}
			s.Failure = s.Progress
		}

		s.Alert = e.Alert
		states[e.Alert.ID] = s.Until(earlier(now.UTC(), e.Last.Add(refreshEvery)))
	}

	return states
}

// Record writes the result of a scan by the server on duty. A record is open for as long as its alert is active.
func (l *Log) Record(scan lifecycle.Scan, leader bool, marks *Marks) {
	l.mu.Lock()
	defer l.mu.Unlock()

	quota := NewQuota(MaxOpen, MaxOpen, l.teamOfNode)
	for _, e := range l.records.matching(func(e *entry) bool { return !e.Ended }) {
		quota.Count(e.Alert)
	}

	for _, alert := range scan.Alerts { // causes precede their symptoms
		s, previous := scan.States[alert.ID], l.records.latest(alert.ID)
		open := previous != nil && !previous.Ended

		switch {
		case open && !leader && (alert.Service != "" || alert.Node != ""): // frozen state is no evidence that the problem continues
		case open && leader && s.Last.Sub(previous.Last) > maxUnobserved:
			l.abandon(previous, marks)
			l.sight(s, l.records.latest(alert.ID))
		case open || !s.Starting && quota.Admit(alert):
			l.sight(s, previous)
		}
	}

	if scan.Blind {
		return
	}

	for id, s := range scan.States {
		if e := l.records.latest(id); e != nil && !s.Active && (!e.Ended || !s.Starting && e.differsFrom(s)) {
			l.end(e, s, marks)
		}
	}
	for _, e := range l.records.matching(func(e *entry) bool { return !e.Ended && e != l.records.latest(e.Alert.ID) }) {
		l.abandon(e, marks)
	}
}

// replicable returns the part of a state that goes in a record.
func replicable(s lifecycle.State) lifecycle.State {
	s.Alert, s.Starting = client.Alert{}, false
	if len(s.Memo) > maxMemo {
		s.Memo = nil
	}

	return s
}

// differsFrom reports whether a state has changed by more than the passage of time since the record was written.
func (r *record) differsFrom(s lifecycle.State) bool {
	s.Updated = r.State.Updated

	return !reflect.DeepEqual(r.State.Until(s.Last), replicable(s))
}

// sight opens, continues or reopens the record of an active alert. previous is its newest record, or nil.
func (l *Log) sight(s lifecycle.State, previous *entry) {
	alert, at := s.Alert, s.Last

	next := record{Alert: alert, First: at, Last: at, Steady: s.Steady, State: replicable(s)}
	if len(alert.Command) > maxCommand {
		next.Alert.Command = ""
	}
	if cause := l.records.latest(alert.CausedBy); cause != nil && !cause.Ended {
		next.Cause = cause.recordID
	}

	if previous == nil || previous.Ended && at.After(previous.reach()) {
		// A source may know that the problem started before the scan, but its clock can be wrong.
		if alert.Since.IsZero() || alert.Since.After(at) || previous != nil && alert.Since.Before(previous.Last) {
			next.Alert.Since = at
		}

		l.add(next)

		return
	}

	escalated := worse(alert.Severity, previous.Alert.Severity) != previous.Alert.Severity
	if previous.Ended || escalated || next.Cause != previous.Cause || at.Sub(previous.Last) >= refreshEvery || previous.differsFrom(s) {
		l.add(continued(previous.record, next))
	}
}

// continued returns the version of a record that follows another sighting.
func continued(previous, next record) record {
	next.First, next.Alert.Since = previous.First, previous.Alert.Since
	next.Last = later(next.Last, previous.Last.Add(time.Nanosecond)) // it must win even if another server's clock is ahead

	// Describe the incident at its worst.
	if was := previous.Alert; next.Alert.Severity != worse(next.Alert.Severity, was.Severity) {
		next.Alert.Summary, next.Alert.Cause, next.Alert.Remedy, next.Alert.Command = was.Summary, was.Cause, was.Remedy, was.Command
	}

	next.Former = slices.DeleteFunc(slices.Clone(previous.Former), func(f formerCause) bool { return f.ID == next.Cause })
	if previous.Cause != "" && previous.Cause != next.Cause {
		next.Former = append(next.Former, formerCause{ID: previous.Cause, Path: previous.Alert.Path, Until: next.Last})
		next.Former = next.Former[max(len(next.Former)-maxFormerCauses, 0):]
	}

	return next
}

// end closes a record with the acknowledgment and silence that apply to it, or updates the state in a closed one.
func (l *Log) end(e *entry, s lifecycle.State, marks *Marks) {
	ended := e.record
	ended.State = replicable(s)
	if !e.Ended {
		ended.Ended, ended.Last = true, later(e.Last, s.Last)
	}

	ended.Alert = l.records.marked(e, marks)
	ended.Alert.Incident, ended.Alert.EndReason = "", s.EndReason

	l.add(ended)
}

// abandon closes a record whose end no server observed.
func (l *Log) abandon(e *entry, marks *Marks) {
	l.end(e, lifecycle.State{Progress: lifecycle.Progress{Last: e.Last.Add(refreshEvery)}, EndReason: client.EndUnconfirmed}, marks)
}

// A Quota shares the room for open alerts among teams. An open alert is never evicted, because it would look resolved.
type Quota struct {
	perShare, total int
	teamOfNode      func(string) string
	held            map[share]int
	used            int
}

// A share includes the severity, so that a team's warnings can't crowd out its failures.
type share struct{ team, severity string }

// NewQuota returns an unused Quota. The total has the headroom of fair.Admits. teamOfNode may be nil.
func NewQuota(perShare, total int, teamOfNode func(string) string) *Quota {
	return &Quota{perShare: perShare, total: total, teamOfNode: teamOfNode, held: map[share]int{}}
}

func (q *Quota) shareOf(a client.Alert) share { return share{TeamOf(a, q.teamOfNode), a.Severity} }

// Count adds an alert that is already open.
func (q *Quota) Count(a client.Alert) {
	q.held[q.shareOf(a)]++
	q.used++
}

// Admit counts an alert if there is room for it. The total limits neither the first alert of a share nor the alerts about the servers.
func (q *Quota) Admit(a client.Alert) bool {
	s := q.shareOf(a)
	held := q.held[s]
	if held >= q.perShare || held > 0 && s.team != "" && !fair.Admits(held, q.used, q.total) {
		return false
	}

	q.Count(a)

	return true
}

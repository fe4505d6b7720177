package incident

import (
	"cmp"
	"slices"
	"time"

	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/diagnosis"
)

// maxCauseDepth limits a chain of causes. Chains arise when a root cause later turns out to be a symptom.
const maxCauseDepth = 8

// Annotate returns a copy of the active alerts, with their incident IDs, acknowledgments and silences.
func (l *Log) Annotate(alerts []client.Alert, marks *Marks) []client.Alert {
	alerts = slices.Clone(alerts)
	records, now := l.snapshot(), time.Now()

	roots := map[string]client.Alert{}
	for i := range alerts {
		alert := &alerts[i]
		if e := records.latest(alert.ID); e != nil && (!e.Ended || !now.After(e.reach())) {
			alert.Incident = e.recordID
		}
		if alert.CausedBy == "" {
			roots[alert.ID] = *alert
		}
	}

	for i, alert := range alerts {
		alerts[i] = marks.apply(alert, roots[alert.CausedBy])
	}

	return alerts
}

// LastAlert returns the newest record of an alert.
func (l *Log) LastAlert(alertID string) (alert client.Alert, ok bool) {
	l.mu.Lock()
	defer l.mu.Unlock()

	if e := l.records.latest(alertID); e != nil {
		return e.alert(), true
	}

	return alert, false
}

func (e *entry) alert() client.Alert {
	alert := e.Alert
	alert.Incident = e.recordID

	return alert
}

// marked returns a record's alert with the acknowledgment and silence that apply now, or that applied at its end.
func (h history) marked(e *entry, marks *Marks) client.Alert {
	if e.Ended {
		return e.alert()
	}

	var cause client.Alert
	if found := h.find(e.Cause); found != nil {
		cause = found.alert()
	}

	return marks.apply(e.alert(), cause)
}

// A View is the incidents as one reader sees them. Hidden alerts don't affect the IDs, times, severities or order in it. The caller must
// still filter the fields of each alert that refer to other services. A View is not safe for concurrent use.
type View struct {
	records history
	visible map[*entry]bool
	byRoot  map[*entry]*client.Incident
	marks   *Marks
}

// View groups the records whose alerts a reader may see.
func (l *Log) View(marks *Marks, sees func(client.Alert) bool) *View {
	v := &View{records: l.snapshot(), visible: map[*entry]bool{}, byRoot: map[*entry]*client.Incident{}, marks: marks}

	oldest := time.Now().Add(-Retention)
	entries := v.records.matching(func(e *entry) bool { return !e.Last.Before(oldest) && sees(e.Alert) })
	for _, e := range entries {
		v.visible[e] = true
	}

	for _, e := range entries {
		if v.rootOf(e) == e {
			cause := v.alertOf(e)
			cause.CausedBy, cause.Path = "", ""
			v.byRoot[e] = &client.Incident{ID: e.recordID, Severity: cause.Severity, Start: cause.Since, End: cause.End, Cause: cause}
		}
	}

	for _, e := range entries {
		v.attach(e)
	}

	for _, incident := range v.byRoot {
		slices.SortFunc(incident.Symptoms, func(a, b client.IncidentAlert) int { return diagnosis.Compare(a.Alert, b.Alert) })
	}

	return v
}

func (v *View) alertOf(e *entry) client.IncidentAlert {
	alert := client.IncidentAlert{Alert: v.records.marked(e, v.marks)}
	if e.Ended {
		alert.End = e.Last
	}

	return alert
}

// rootOf follows a record's causes for as long as they are visible. A record in a cycle is its own root.
func (v *View) rootOf(e *entry) *entry {
	root := e
	for range maxCauseDepth {
		cause := v.records.find(root.Cause)
		if !v.visible[cause] {
			return root
		}

		root = cause
	}

	return e
}

// attach lists a record as a symptom in the incidents of its current and former causes.
func (v *View) attach(e *entry) {
	roots := []*entry{e}

	if root := v.rootOf(e); root != e {
		symptom := v.alertOf(e)
		if n := len(e.Former); n > 0 && e.Former[n-1].Until.After(root.Alert.Since) { // it belonged to an older incident
			symptom.Since = later(symptom.Since, root.Alert.Since)
		}

		addSymptom(v.byRoot[root], symptom)
		roots = append(roots, root)
	}

	for _, former := range slices.Backward(e.Former) {
		cause := v.records.find(former.ID)
		if !v.visible[cause] {
			continue
		}

		if root := v.rootOf(cause); !slices.Contains(roots, root) {
			symptom := client.IncidentAlert{Alert: e.alert(), End: former.Until}
			symptom.Path, symptom.Acknowledged, symptom.Silenced, symptom.EndReason = former.Path, nil, nil, ""

			addSymptom(v.byRoot[root], symptom)
			roots = append(roots, root)
		}
	}
}

func addSymptom(incident *client.Incident, symptom client.IncidentAlert) {
	symptom.CausedBy = incident.Cause.ID

	incident.Symptoms = append(incident.Symptoms, symptom)
	incident.Severity = worse(incident.Severity, symptom.Severity)
	incident.Start = earlier(incident.Start, symptom.Since)

	if incident.End.IsZero() || symptom.End.IsZero() {
		incident.End = time.Time{}
	} else {
		incident.End = later(incident.End, symptom.End)
	}
}

// Incidents returns the open incidents and then the resolved ones, each newest first, with all their symptoms.
func (v *View) Incidents() []client.Incident {
	var open, resolved []client.Incident
	for _, incident := range v.byRoot {
		if incident.End.IsZero() {
			open = append(open, *incident)
		} else {
			resolved = append(resolved, *incident)
		}
	}

	newestFirst := func(a, b client.Incident) int { return cmp.Or(b.Start.Compare(a.Start), cmp.Compare(a.ID, b.ID)) }
	slices.SortFunc(open, newestFirst)
	slices.SortFunc(resolved, newestFirst)

	return append(open, resolved...)
}

// Find returns the alert with an incident ID, and the incident that it belongs to.
func (v *View) Find(id string) (alert client.IncidentAlert, incident client.Incident, ok bool) {
	e := v.records.find(id)
	if !v.visible[e] {
		return alert, incident, false
	}

	return v.alertOf(e), *v.byRoot[v.rootOf(e)], true
}

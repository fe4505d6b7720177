package alert

import (
	"cmp"
	"encoding/json"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/lifecycle"
	"github.com/meshd/meshd/server/state"
)

// maxEjection is the default limit of an ejection's backoff. A caller may take that long to notice that a node is back.
const maxEjection = 5 * time.Minute

// maxCalls limits the edges in a memo, which isn't replicated if it is large.
const maxCalls = 16

// A memo is what the detectors note in an alert's replicated state for their next verdict. The API never shows it.
type memo struct {
	Root bool `json:"root,omitempty"`
	// RootSince is when the alert became a root cause. Independent is set once it has been one for causeLag, and stays
	// set if it becomes a symptom, because its problem is then older than that cause.
	RootSince   time.Time `json:"root_since,omitzero"`
	Independent bool      `json:"independent,omitempty"`
	// Traffic is set if the evidence comes from a survey of the hosts.
	Traffic bool `json:"traffic,omitempty"`
	// These fields keep a root cause's place in the graph of causes while it is held.
	Explains []condition `json:"explains,omitempty"`
	DueTo    []condition `json:"due_to,omitempty"`
	Node     string      `json:"node,omitempty"`
	// Symptoms holds when the alert stopped explaining each finding, or the zero time if it did so for as long as it was active.
	Symptoms map[string]time.Time `json:"symptoms,omitempty"`
	// Shunned is set for a node's outage if callers have been reporting the node as unreachable ever since.
	Shunned bool `json:"shunned,omitempty"`
	// MildSince is when a failure's share of failed calls dropped to that of a warning.
	MildSince time.Time `json:"mild_since,omitzero"`
	// Signal, Trend and Calls are the tests for a recovery.
	Signal *signal     `json:"signal,omitempty"`
	Trend  *checkpoint `json:"trend,omitempty"`
	Calls  []edgeKey   `json:"calls,omitempty"`
}

func (m memo) encode() json.RawMessage {
	text, _ := json.Marshal(m) // its numbers are all finite
	return text
}

// A pastAlert is an alert's state with its decoded memo.
type pastAlert struct {
	lifecycle.State
	memo
}

// A recollection is an index of the alerts' states before one scan.
type recollection struct {
	alerts map[string]pastAlert
	// trends holds the alerts of each service that have a checkpoint.
	trends map[catalog.Name][]pastAlert
	// explained holds when each finding was last a symptom.
	explained map[string]time.Time
	// lastDown holds when each node was last down. If the node is shunned, that outage explains its callers' reports.
	lastDown map[string]time.Time
	shunned  map[string]bool
}

func recollect(states lifecycle.Table, s *state.Snapshot, now time.Time) *recollection {
	r := &recollection{
		alerts: map[string]pastAlert{}, trends: map[catalog.Name][]pastAlert{},
		explained: map[string]time.Time{}, lastDown: map[string]time.Time{}, shunned: map[string]bool{},
	}

	unreachable := map[string]bool{}
	for _, status := range state.NodeStatuses.All(s) {
		for _, p := range status.Value.Problems {
			unreachable[p.Node] = unreachable[p.Node] || p.Code == catalog.ProblemUnreachable
		}
	}

	for id, one := range states {
		a := pastAlert{State: one}
		_ = json.Unmarshal(one.Memo, &a.memo) // without a memo, the alert ends as soon as its finding does

		for symptom, until := range a.Symptoms {
			keepLatest(r.explained, symptom, cmp.Or(until, a.Last))
		}

		if node := a.Alert.Node; slices.Contains(a.Explains, is(nodeDown, node)) {
			age := now.Sub(a.Occurrences.Last)
			a.Shunned = unreachable[node] && (age < reportLag || a.Evidence == lifecycle.Bad || a.Shunned && age < maxEjection)
			r.shunned[node] = r.shunned[node] || a.Shunned
			keepLatest(r.lastDown, node, a.Occurrences.Last)
		}

		r.alerts[id] = a
		if name, err := catalog.ParseName(a.Alert.Service); err == nil && a.Trend != nil {
			r.trends[name] = append(r.trends[name], a)
		}
	}

	return r
}

func keepLatest(times map[string]time.Time, key string, at time.Time) {
	if at.After(times[key]) {
		times[key] = at
	}
}

// since returns the start of an active alert, which may be before the survey's window, or the zero time.
func (r *recollection) since(id string) time.Time {
	if !r.alerts[id].Active {
		return time.Time{}
	}

	return r.alerts[id].Alert.Since
}

// date adds to each finding what correlate needs to know about its past.
func (r *recollection) date(findings []finding, now time.Time) {
	for i := range findings {
		f, a := &findings[i], r.alerts[findings[i].ID]

		f.started, f.wasRoot = cmp.Or(r.since(f.ID), f.Since, now), a.Active && a.Root
		f.independent = f.wasRoot && a.Independent
	}
}

// isLeftover reports whether a finding's evidence may just have outlasted the cause that explained it.
func (r *recollection) isLeftover(f *finding, now time.Time) bool {
	a, until := r.alerts[f.ID], r.explained[f.ID]
	if cause := r.alerts[f.trails]; cause.Root && cause.Last.After(until) {
		until = cause.Last
	}

	return (!a.Active || !a.Root && !a.Independent) && f.lingers > 0 && now.Sub(until) <= f.lingers && !f.lastSeen.After(until.Add(recoveryTime))
}

// explainedSince reports whether a service's errors or latency resolved along with their cause after a time.
func (r *recollection) explainedSince(service string, since time.Time) bool {
	return slices.ContainsFunc([]symptomKind{failing, slowing}, func(kind symptomKind) bool {
		id := kind.alert(service).ID
		return !r.alerts[id].Active && !r.explained[id].Before(since)
	})
}

// withoutEchoes omits the new trends that haven't outlasted their service's last alert, because they are only the memory of it.
func (r *recollection) withoutEchoes(lasting, quick []finding) []finding {
	current, ended := map[string]bool{}, map[string]time.Time{}
	for _, f := range slices.Concat(lasting, quick) {
		current[f.ID] = current[f.ID] || f.certainty == confirmed
	}
	for id, a := range r.alerts {
		if !a.Active || !current[id] && a.Signal == nil { // it may end in this very scan
			keepLatest(ended, a.Alert.Service, a.Last.Add(trendStep))
		}
	}

	return slices.DeleteFunc(slices.Clone(lasting), func(f finding) bool {
		return f.trend != nil && !f.trend.recurring && !r.alerts[f.ID].Active && !f.lastSeen.After(ended[f.Service].Add(recoveryTime))
	})
}

// renewed returns the memo after a scan that listed the alert. symptoms are the findings that it explains now.
func (a pastAlert) renewed(f *finding, root bool, symptoms []*finding, now time.Time) memo {
	m := memo{Root: root, Traffic: a.Traffic || f.lingers > 0 || f.Code == "denied", Trend: f.trend, Symptoms: map[string]time.Time{}, Shunned: a.Shunned}
	if root {
		m.Explains, m.DueTo, m.Node, m.RootSince = f.explains, f.dueTo, f.node, now.UTC()
	}
	if root && a.Active {
		m.RootSince = cmp.Or(a.RootSince, m.RootSince)
	}
	m.Independent = a.Active && a.Independent || root && now.Sub(m.RootSince) >= causeLag

	if m.Calls = f.calls[:min(len(f.calls), maxCalls)]; len(m.Calls) == 0 && a.Active {
		m.Calls = a.Calls
	}

	switch {
	case f.lasting && f.trend != nil: // the trend tests for a recovery by itself
	case f.signal != nil && len(f.signal.Instances) > 0:
		m.Signal = f.signal
	default: // the first one has the baseline from before the problem
		m.Signal = cmp.Or(a.Signal, f.signal)
	}

	for id, until := range a.Symptoms {
		if until = cmp.Or(until, a.Last); now.Sub(until) <= maxEjection {
			m.Symptoms[id] = until
		}
	}

	for _, symptom := range symptoms {
		if symptom.outlives == f.ID {
			delete(m.Symptoms, symptom.ID)
		} else if symptom.lingers > 0 {
			m.Symptoms[symptom.ID] = time.Time{}
		}
	}

	return m
}

// keepNames keeps a service's errors alert a root cause when the service turns out to be slow as well. Calls that time out are both, and
// which of the two shows first is chance. Once the alert has fired, a new root cause would be a second notification. It modifies the alerts.
func (r *recollection) keepNames(alerts []client.Alert) {
	renamed := map[string]string{}

	for _, a := range alerts {
		before := r.alerts[a.ID]
		sent := before.Root && (before.Phase == lifecycle.Firing || before.Phase == lifecycle.Recovering)

		if sent && a.ID == failing.alert(a.Service).ID && (a.CausedBy == slowing.alert(a.Service).ID || a.CausedBy == slowVersionID(a.Service)) {
			renamed[a.CausedBy] = a.ID
		}
	}

	for i := range alerts {
		a := &alerts[i]

		switch name := renamed[cmp.Or(a.CausedBy, a.ID)]; name {
		case "":
		case a.ID:
			a.CausedBy, a.Path = "", ""
		default:
			a.CausedBy, a.Path = name, cmp.Or(a.Path, a.Service)
		}
	}
}

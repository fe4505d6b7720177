package explain

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/internal/abbrev"
	"github.com/meshd/meshd/internal/observation"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/diagnosis"
	"github.com/meshd/meshd/server/state"
)

const (
	// activityWindow is how far back calls count as recent.
	activityWindow = time.Minute
	// maxFailureRecords is the size of the sample from which the main failure is chosen.
	maxFailureRecords = 200
	// leastEndpointFailures tells a broken endpoint from a stray error on a rare one.
	leastEndpointFailures = 3
	// maxActivityAlerts limits the incidents that an explanation lists.
	maxActivityAlerts = 3
)

// A Scope selects the calls and alerts that concern a Question. It covers every method and path.
type Scope struct {
	question *Question
	port     string // empty for all ports
	// Destinations lists the question's destination, followed by the other services that the request is routed to.
	Destinations []spiffe.ID
	refs         []traffic.Ref // the names of Destinations
}

// Observations is what a reader may see of the results of a Scope's queries. An error says why a part is missing.
type Observations struct {
	Calls    flow.Report
	CallsErr error
	// History holds the steps of the results of HistoryQueries.
	History []flow.Flow
	// Upstreams has an entry for each of the source's nodes, which is empty if the node didn't report. It is optional.
	Upstreams map[string][]observation.UpstreamResult
	// Failures are the proxies' records of denied and failed calls, newest first. They are optional.
	Failures  []flow.Record
	Alerts    []client.Alert
	AlertsErr error
}

// Scope returns the scope for one port, or for all ports if port is empty. routing may be nil.
func (q *Question) Scope(port string, routing *client.Routing) Scope {
	refs := []traffic.Ref{{Peer: q.Peer, Service: q.Destination}}

	if routing != nil {
		for _, way := range routing.Ways {
			refs = append(refs, way.Ref())
		}

		for _, target := range routing.OtherTargets {
			refs = append(refs, target.Ref())
		}
	}

	// Calls also fail over because of ejections or latency, which the state doesn't show. Only a reader of the source
	// may see the calls to a peer mesh.
	if caller, local := q.caller(); local && q.Peer == "" && routing != nil && q.mayInspect(caller) {
		for _, peer := range state.Specs(q.State)(q.Destination).Policy.Peers() {
			refs = append(refs, traffic.Ref{Peer: peer, Service: q.Destination})
		}
	}

	scope := Scope{question: q, port: port}

	for _, ref := range refs {
		domain := q.TrustDomain
		if ref.Peer != "" {
			domain = cmp.Or(state.PeerDomains(q.State)[ref.Peer], ref.Peer+catalog.UnpairedSuffix)
		}

		if !slices.Contains(scope.refs, ref) {
			scope.refs = append(scope.refs, ref)
			scope.Destinations = append(scope.Destinations, spiffe.Service(domain, ref.Service.Namespace, ref.Service.Name))
		}
	}

	return scope
}

// CallsQuery returns the query for Observations.Calls. Its rows have paths, which Activity doesn't reveal.
func (s Scope) CallsQuery() flow.Window {
	q := s.question
	window := flow.Window{By: flow.ByCall, Source: q.Source.String(), Since: q.Now.Add(-activityWindow)}

	if caller, local := q.caller(); local {
		window.Source = caller.String()
	}

	// A name also matches in peer meshes.
	if q.Peer == "" && !slices.ContainsFunc(s.refs, func(ref traffic.Ref) bool { return ref.Service != q.Destination }) {
		window.Destination = q.Destination.String()
	}

	return window
}

// FailuresQuery returns the query for Observations.Failures.
func (s Scope) FailuresQuery() flow.Query {
	window := s.CallsQuery()

	return flow.Query{
		Want: flow.Denials, Failed: true, Source: window.Source, Destination: window.Destination,
		Since: window.Since, Limit: maxFailureRecords,
	}
}

// covers reports whether a call is in scope. A call that is rejected early has no port, and a route's other targets have their own ports.
func (s Scope) covers(source, destination spiffe.ID, port string) bool {
	otherPort := flow.Service(destination) == s.question.Destination && s.port != "" && port != "" && port != s.port

	return source == s.question.Source && slices.Contains(s.Destinations, destination) && !otherPort
}

// rowsOf returns the rows of a report that are in scope.
func (s Scope) rowsOf(calls flow.Report) []flow.Flow {
	return slices.DeleteFunc(slices.Clone(calls.Flows), func(row flow.Flow) bool {
		return !s.covers(row.Source, row.Destination, row.Port)
	})
}

// String describes the calls that the scope covers, as in "web → api, port admin".
func (s Scope) String() string {
	var names []string
	for _, ref := range s.refs {
		names = append(names, ref.String())
	}

	text := s.question.source() + " → " + strings.Join(names, " or ")
	if s.port != "" {
		text += ", port " + s.port + ","
	}

	return text
}

// Activity summarizes the observations. The verdict is good only if calls succeeded and nothing is missing.
func (s Scope) Activity(seen Observations) client.Activity {
	a := activity{scope: s, Activity: client.Activity{Verdict: client.VerdictGood, Summary: "recent calls succeeded"}}
	a.addUpstreams(seen.Upstreams)

	if seen.CallsErr != nil {
		a.addUnknown("recent calls are unknown", seen.CallsErr.Error())
	} else {
		a.addCalls(seen)
	}

	if seen.AlertsErr != nil {
		a.addUnknown("active alerts are unknown", seen.AlertsErr.Error())
	} else {
		a.addAlerts(seen.Alerts)
	}

	return a.Activity
}

// activity is a client.Activity under construction.
type activity struct {
	client.Activity

	scope Scope
	// noUpstream is set if no instance of the source can make another call.
	noUpstream bool
}

func (a *activity) add(mark, text string) {
	a.Facts = append(a.Facts, client.Fact{Mark: mark, Text: text})
}

// downgrade changes the verdict if the new one is worse.
func (a *activity) downgrade(verdict, summary string) {
	if a.Verdict != client.VerdictBad && a.Verdict != verdict {
		a.Verdict, a.Summary = verdict, summary
	}
}

func (a *activity) addUnknown(summary, reason string) {
	a.downgrade(client.VerdictNoEvidence, summary)
	a.Facts = append(a.Facts, client.NoEvidence(summary+": "+reason))
}

func (a *activity) addCalls(seen Observations) {
	rows := a.scope.rowsOf(seen.Calls)
	total := flow.Total(rows)
	verdict, evidence := total.Assess()

	// The total covers all paths, and the question may be about the one that is broken.
	if broken, found := brokenEndpoint(rows); found && verdict == flow.Good {
		verdict = flow.Bad
		evidence += fmt.Sprintf(", but %d of the %d to one endpoint failed", broken.Errors, broken.Calls())
	}

	idle := total.Calls() == 0 && total.Open == 0 && total.Waiting.Count == 0

	switch silence := silenceOf(rows, a.scope.question.Now); {
	case verdict != flow.Good:
	case silence > 0 && hasStopped(seen.History, silence):
		verdict, idle = flow.NoEvidence, true
		evidence += fmt.Sprintf(", but this steady traffic stopped %s ago", silence)
	case a.noUpstream:
		verdict = flow.NoEvidence
	}

	text := fmt.Sprintf("%s in the last minute: %s", a.scope, evidence)
	failureMark := client.FactWarn

	switch verdict {
	case flow.Good:
		a.add(client.FactOK, text)
	case flow.Bad:
		failureMark = client.FactFail
		a.downgrade(client.VerdictBad, failureSummary(&total))
		a.add(client.FactFail, text)
	default:
		a.downgrade(client.VerdictNoEvidence, "no evidence that calls succeed")
		if idle {
			text += a.scope.listenerHint(seen.Upstreams)
		}
		a.Facts = append(a.Facts, client.NoEvidence(text))
	}

	if failure := cmp.Or(a.scope.recordedFailure(&total, seen.Failures), countedFailure(rows)); failure != "" {
		a.add(failureMark, "main failure: "+failure)
	}

	a.addWaiting(total.Waiting)

	if silent := seen.Calls.Silent; len(silent) > 0 {
		a.addUnknown("some calls may be missing", abbrev.List(silent, maxNamed))
	}
}

// brokenEndpoint returns the counts of an endpoint whose calls mostly fail.
func brokenEndpoint(rows []flow.Flow) (flow.Counts, bool) {
	endpoints := map[flow.Call]flow.Counts{}
	for i := range rows {
		counts := endpoints[rows[i].Call]
		counts.Add(rows[i].Counts)
		endpoints[rows[i].Call] = counts
	}

	for i := range rows {
		if counts := endpoints[rows[i].Call]; counts.Errors >= leastEndpointFailures && 2*counts.Errors > counts.Calls() {
			return counts, true
		}
	}

	return flow.Counts{}, false
}

func (a *activity) addWaiting(waiting flow.Waiting) {
	text := fmt.Sprintf("requests waiting for a response: %d, the oldest for %s", waiting.Count, waiting.Oldest().Round(time.Second))

	switch {
	case waiting.Stalled():
		a.add(client.FactFail, text)
	case waiting.Overdue > 0:
		a.add(client.FactWarn, text)
	case waiting.Count > 0: // they may be long polls
		a.Facts = append(a.Facts, client.NoEvidence(text))
	}
}

func failureSummary(total *flow.Flow) string {
	switch {
	case total.Waiting.Stalled():
		return "requests are getting no response"
	case total.Errors+total.Abandoned >= max(total.Denied, total.Limited):
		return "recent calls failed"
	case total.Denied >= total.Limited:
		return "recent calls were denied"
	default:
		return "recent calls were rate limited"
	}
}

// recordedFailure describes the most common reason in the proxies' records. It returns "" if the records explain less than half of the
// failures, because proxies don't record an application's own error responses.
func (s Scope) recordedFailure(total *flow.Flow, records []flow.Record) string {
	var (
		commonest []flow.Record
		recorded  uint64
	)

	byReason := map[string][]flow.Record{}

	for _, record := range records {
		if !s.covers(record.Source, record.Destination, record.Port) {
			continue
		}

		recorded++
		byReason[record.Reason] = append(byReason[record.Reason], record)

		if len(byReason[record.Reason]) > len(commonest) {
			commonest = byReason[record.Reason]
		}
	}

	failures := total.Unsuccessful()
	if failures == 0 || 2*recorded < min(failures, maxFailureRecords) {
		return ""
	}

	latest := commonest[0]
	text := cmp.Or(latest.Reason, string(latest.Verdict))

	if status := latest.StatusText(); status != "" {
		text = status + " " + text
	}

	if latest.Endpoint != "" {
		text += " at instance " + latest.Endpoint
	}

	if latest.Cause != "" {
		text += ": " + latest.Cause
	}

	age := max(s.question.Now.Sub(latest.Time), 0).Round(time.Second)

	return fmt.Sprintf("%s (last seen %s ago, id:%s)", text, age, latest.ErrorID)
}

// countedFailure describes the most common type of failure in the traffic history, or returns "" if no call failed.
func countedFailure(rows []flow.Flow) string {
	var serverErrors, broken, abandoned, denied, limited uint64

	for i := range rows {
		row := &rows[i]
		abandoned += row.Abandoned
		denied += row.Denied
		limited += row.Limited

		switch {
		case row.Class == 5:
			serverErrors += row.Errors
		case row.Class == 0 && row.Requests > 0:
			abandoned += row.Errors
		default:
			broken += row.Errors
		}
	}

	switch max(serverErrors, broken, abandoned, denied, limited) {
	case 0:
		return ""
	case serverErrors:
		return "5xx responses"
	case broken:
		return "connections that failed or closed early"
	case abandoned:
		return "no complete response arrived before the caller gave up or the connection closed"
	case denied:
		return "denied by policy"
	default:
		return "rate limited"
	}
}

// addAlerts adds a fact for each incident that involves the scope, even if it is acknowledged or silenced.
func (a *activity) addAlerts(alerts []client.Alert) {
	involved := 0

	for _, incident := range diagnosis.Incidents(alerts) {
		members := append([]client.Alert{incident.Cause}, incident.Symptoms...)

		members = slices.DeleteFunc(members, func(alert client.Alert) bool { return !a.scope.concerns(alert) })
		if len(members) == 0 {
			continue
		}

		alert := slices.MinFunc(members, diagnosis.Compare)
		if alert.Severity == client.FactFail {
			a.downgrade(client.VerdictBad, "an alert is active")
		}

		involved++
		if involved <= maxActivityAlerts {
			a.add(alert.Severity, alertText(alert, incident.Cause))
			a.Alerts = append(a.Alerts, alert)
		}
	}

	if involved > maxActivityAlerts {
		a.add(client.FactWarn, fmt.Sprintf("more active alerts: %d", involved-maxActivityAlerts))
	}
}

func alertText(alert, root client.Alert) string {
	text := "active alert: " + alert.Summary
	if root.ID != alert.ID {
		text += "; root cause: " + root.Summary
	}

	if root.Cause != "" {
		text += ": " + root.Cause
	}

	return text
}

// concerns reports whether an alert is about a destination, but not another of its callers, or about a failure of a host on either side.
func (s Scope) concerns(alert client.Alert) bool {
	// The explanation's own facts already report these, from a state that is newer than the last scan.
	if alert.Code == "drill" || alert.Code == "service_empty" || alert.Code == CodeProtocolMismatch {
		return false
	}

	q := s.question
	caller, local := q.caller()

	fromSource := alert.Source == q.Source.String() || local && alert.Source == caller.String()
	if alert.Source != "" && !fromSource {
		return false
	}

	// A blocked port affects only some of a host's paths, and the services on those have their own symptoms.
	wholeHost := alert.Service == "" && alert.Code != "port_blocked"

	hostFails := func(service catalog.Name) bool {
		return wholeHost && alert.Severity == client.FactFail && alert.Node != "" && q.State.Runs(alert.Node, service)
	}

	for _, ref := range s.refs {
		if alert.Service == catalog.WithPeer(ref.Peer, ref.Service.String()) || ref.Peer == "" && hostFails(ref.Service) {
			return true
		}
	}

	return local && hostFails(caller)
}

package alert

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/explain"
	"github.com/meshd/meshd/server/internal/lifecycle"
	"github.com/meshd/meshd/server/state"
)

// statusCanceled is the status that the proxies count for a gRPC call that its caller canceled.
const statusCanceled = 499

// condition returns the condition that a service with the symptom is in.
func (k symptomKind) condition(service string) condition {
	return is([...]conditionKind{serviceFails, serviceRejects, rateLimited, serviceSlow}[k], service)
}

// alert returns the alert for a symptom. It has the same ID in both evaluations, so that either can continue the other's.
func (k symptomKind) alert(service string) client.Alert {
	a := identified(client.Alert{Code: [...]string{"errors", "errors", "rate_limited", "latency"}[k], Severity: client.FactWarn, Service: service})
	if k == rejecting {
		a.ID += "/4xx"
	}

	return a
}

// headline returns the summary of a service's alert. It has no figures, so that it stays the same for as long as the problem lasts.
func (k symptomKind) headline(s *service) string {
	return "service " + s.title() + [...]string{": calls fail", ": calls fail with a 4xx status", ": calls exceed its rate limit", " is slow"}[k]
}

// trendFindings converts the trends to findings.
func (in *inference) trendFindings(trends map[catalog.Name][]*trend) (all []finding) {
	for _, name := range slices.SortedFunc(maps.Keys(trends), catalog.Name.Compare) {
		for _, t := range trends[name] {
			if t.scope.node == "" || !outOfService(in.state, catalog.InstanceKey{Service: name, Node: t.scope.node, ID: t.scope.instance}) {
				all = append(all, in.trendFinding(in.graph.find(name), t))
				all = append(all, in.blamedFindings(t)...)
			}
		}
	}

	return all
}

// outOfService reports whether an instance has been removed or drained.
func outOfService(s *state.Snapshot, key catalog.InstanceKey) bool {
	_, registered := state.Instances.Get(s, key)

	return !registered || explain.InstanceStatus(s, key).Drain
}

// identity returns the alert under which a trend is reported. It continues a root cause about the same problem, which would otherwise resolve
// when the evaluation over seconds loses sight of it. A trend that is already a root cause keeps its name.
func (in *inference) identity(s *service, t *trend) client.Alert {
	own, where := t.kind.alert(s.key), t.instance()
	own.Summary = t.kind.headline(s)

	for _, a := range in.past.trends[s.name] {
		if a.Active && a.Trend.Measure == t.bad && (a.Root || a.Alert.ID != own.ID) {
			return client.Alert{ID: a.Alert.ID, Code: a.Alert.Code, Service: s.key, Node: a.Alert.Node}
		}
	}

	ejected := identified(client.Alert{Code: string(catalog.ProblemEjected), Service: s.key, Node: where.node}, where.instance)
	slowVersion := identified(client.Alert{Code: "slow", Service: s.key})
	wasRoot := func(a client.Alert) bool {
		return in.past.alerts[a.ID].Root && in.now.Sub(in.past.alerts[a.ID].Last) <= lifecycle.ReturnWindow
	}

	switch {
	case t.kind == failing && wasRoot(ejected):
		return ejected
	case (t.kind == slowing || t.kind == failing) && where.node != "" && wasRoot(slowVersion):
		return slowVersion
	case t.kind == failing && t.byProxies && wasRoot(slowing.alert(s.key)): // calls that time out are slow before they fail
		return slowing.alert(s.key)
	default:
		return own
	}
}

// instance returns the node, and possibly the instance, that the trend is about. It is zero if the trend is about all of them.
func (t *trend) instance() part {
	return cmp.Or(part{node: t.scope.node, instance: t.scope.instance}, part{node: t.place.node, instance: t.place.instance})
}

func (t *trend) lastSeen() time.Time { return time.Unix(t.lastBad.start, 0) }

// trendFinding describes a trend.
func (in *inference) trendFinding(s *service, t *trend) finding {
	a := in.identity(s, t)
	a.Severity = client.FactWarn
	a.Summary = cmp.Or(a.Summary, in.past.alerts[a.ID].Alert.Summary) // if it continues another alert
	a.Since, a.Command = time.Unix(t.onset, 0), callsTo(s)
	a.Cause = fmt.Sprintf("%.0f%% of %s %s; ", max(1, 100*t.placed.since.rate()), t.subject(in.trustDomain), t.effect(t.status))
	a.Cause += t.explanation() + in.changes.mention(s, a.Since.Add(stepLength))

	switch {
	case len(t.blames) > 0:
		a.Command = callsFrom(s)
	case t.place.node != "":
		a.Command = instancesOf(s)
	case t.place.method != "" || t.kind == rejecting:
		a.Command = endpointsOf(s)
	}

	switch {
	case t.scope.node != "":
	case t.kind == failing:
		a.Severity = severityOf(t.placed.since)
	case t.kind == rejecting && t.overall.rate() >= 0.9:
		a.Severity = client.FactFail
	}

	f := finding{
		Alert: a, overdue: true, lingers: maxEjection, lasting: true, trend: t.checkpoint(), lastSeen: t.lastSeen(), node: t.place.node,
		explains: []condition{t.kind.condition(s.key)}, dueTo: in.trendCauses(s, t),
		blamed: in.blameCauses(s.key, t.blames),
	}
	if t.kind == failing {
		f.failed = s.inbound.sum(wholeWindow()).share(errorsOnly)
	}
	if f.node != "" {
		f.outlives = slowVersionID(s.key)
	}
	if node := t.instance().node; node != "" && a.Code == "slow" {
		elsewhere := func(key catalog.InstanceKey) bool { return key.Node != node }
		f.instances = slices.DeleteFunc(callableInstances(in.state, s.name), elsewhere)
	}
	if t.kind == failing && a.Code == "latency" {
		f.explains = append(f.explains, is(serviceSlow, s.key))
	}
	if t.kind == failing && a.Code == "slow" {
		f.explains = append(f.explains, is(slowVersionFails, s.key))
	}
	if node := t.instance().node; t.kind == failing && node != "" && a.Code == "errors" {
		f.explains = append(f.explains, condition{instanceErrs, s.key, node})
	}

	// A service that is both slow and failing has one problem, which keeps the name that it got first.
	for _, other := range []symptomKind{failing, slowing} {
		own, rival := in.past.alerts[a.ID], in.past.alerts[other.alert(s.key).ID]
		newer := own.Active && own.Root && (!rival.Active || rival.Steady.After(own.Steady) || !rival.Root)

		if other != t.kind && (t.kind != failing || t.byProxies) && (!newer || t.kind == rejecting) {
			f.dueTo = append(f.dueTo, other.condition(s.key))
		}
	}

	return f
}

// trendCauses returns what a trend may be due to, most likely first.
func (in *inference) trendCauses(s *service, t *trend) (all []condition) {
	all = in.blameCauses(s.key, t.blames)
	node, undelivered := t.instance().node, t.byProxies || t.scope.node != ""

	for _, e := range s.callers {
		if !t.place.caller.IsZero() && t.place.caller != e.pair.from {
			continue
		}

		switch {
		case t.status == statusCanceled: // a timeout that is too short makes a service cancel its own calls
			all = append(all, is(misrouted, e.from.key))
		case t.kind == rejecting && e.seen.sum(wholeWindow()).Denied > 0:
			all = append(all, e.is(callsDenied))
		case t.kind == slowing:
			all = append(all, e.is(linkSlow))
		case undelivered:
			all = append(all, e.is(callsOverflow), is(cannotCall, e.from.key), is(proxyOverloaded, e.from.key))
			all = append(all, in.unreachable(e, in.failingNodes(e))...)
		}

		if node != "" {
			all = append(all, in.unreachable(e, []string{node})...)
		}
	}

	if node != "" {
		all = append(all, is(nodeDown, node), is(nodeCutOff, node))
	}
	if undelivered {
		all = append(all, is(serviceDown, s.key), is(proxyOverloaded, s.key))
	}
	if t.kind == slowing {
		all = append(all, is(versionSlow, s.key))
	}
	if t.kind == failing || t.kind == slowing || t.status == statusCanceled { // a crash doesn't make a service reject calls
		all = append(all, is(serviceFlaps, s.key))
	}

	return append(all, is(misrouted, s.key), is(cannotCall, s.key))
}

func (in *inference) blameCauses(caller string, chain []blame) []condition {
	if len(chain) == 0 {
		return nil
	}
	dependency := serviceKey(chain[0].dependency, in.trustDomain)

	return []condition{{callsDenied, caller, dependency}, chain[0].kind.condition(dependency)}
}

// blamedFindings describes the dependencies behind a trend, whose own share of bad calls may be too small for an alert.
func (in *inference) blamedFindings(t *trend) (all []finding) {
	for i, b := range t.blames {
		if b.dependency.TrustDomain != in.trustDomain {
			break
		}

		s := &service{name: flow.Service(b.dependency), key: serviceKey(b.dependency, in.trustDomain)}
		f := finding{Alert: b.kind.alert(s.key), certainty: minor, lasting: true, explains: []condition{b.kind.condition(s.key)}}

		f.Cause = fmt.Sprintf("%.0f%% of one caller's calls %s; %s", max(1, 100*b.since.rate()), b.effect(0), b.comparison())
		f.Summary, f.Since, f.Command = b.kind.headline(s), time.Unix(t.onset, 0), endpointsOf(s)
		f.lingers, f.lastSeen = maxEjection, t.lastSeen()

		f.dueTo = append(in.blameCauses(s.key, t.blames[i+1:]), is(serviceFlaps, s.key), is(serviceGone, s.key), is(misrouted, s.key))

		all = append(all, f)
	}

	return all
}

// subject names the calls in a trend's place. It omits the method and the path, which require the tap permission.
func (t *trend) subject(trustDomain string) string {
	if t.scope.node != "" {
		return fmt.Sprintf("the attempts at instance %s on %s", t.scope.instance, t.scope.node)
	}

	var which string
	if !t.place.caller.IsZero() {
		which = " from " + flow.Short(t.place.caller, trustDomain)
	}

	switch {
	case t.place.path != "":
		which += " to one endpoint"
	case t.place.method != "":
		which += " with one HTTP method"
	}

	noun := "calls"
	if t.all == openedSessions {
		noun = "TCP sessions"
	}

	if which == "" {
		return "its " + noun
	}

	return "the " + noun + which
}

// effect describes what happens to the bad calls. status may be 0.
func (m *measure) effect(status uint16) string {
	switch {
	case m.kind == slowing:
		return "take " + m.delay().String() + " or longer"
	case m.kind == limiting:
		return "exceed its rate limit"
	case m.bad == silentSessions:
		return "get no response"
	case status != 0:
		return "fail with status " + strconv.Itoa(int(status))
	case m.kind == rejecting:
		return "fail with a 4xx status"
	default:
		return "fail"
	}
}

func (c contrast) comparison() string {
	text := fmt.Sprintf("%.0f of %.0f recent calls were affected", c.since.bad, c.since.calls)
	if c.before.calls == 0 {
		return text
	}

	return text + fmt.Sprintf(", up from %.1f%%", 100*c.before.rate())
}

func (t *trend) explanation() string {
	placed := t.placed
	if t.place == t.scope || t.scope.node != "" {
		placed.before = t.usual // it outlasts the history, and omits earlier incidents
	}

	text := placed.comparison()
	if t.recurring() {
		text += "; the problem recurs in bursts"
	}

	switch {
	case t.scope.node != "":
	case t.place.instance != "":
		text += fmt.Sprintf("; nearly all of them went to instance %s on %s", t.place.instance, t.place.node)
	case t.place.node != "":
		text += "; nearly all of them went to instances on " + t.place.node
	}

	switch {
	case len(t.blames) > 0 && t.blames[0].kind == slowing:
		text += "; it is waiting for a dependency"
	case len(t.blames) > 0:
		text += "; its calls to a dependency fail"
	case t.byProxies:
		text += "; the calls time out or lose their connection, or a proxy rejects them"
	}

	return text
}

// mergeFindings combines the findings of both evaluations, so that each ID remains once. The more certain one wins. If both are
// confirmed, it is the one over seconds, which knows more about the mechanism. It modifies quick.
func mergeFindings(quick, lasting []finding) []finding {
	index := map[string]int{}
	for i := range quick {
		index[quick[i].ID] = i
	}

	for _, f := range lasting {
		i, exists := index[f.ID]
		if !exists {
			index[f.ID], quick = len(quick), append(quick, f)
			continue
		}

		winner, loser := quick[i], f
		if f.certainty < winner.certainty || f.certainty == minor && winner.certainty == minor && !winner.lasting {
			winner, loser = f, quick[i]
		}

		winner.explains = slices.Concat(winner.explains, loser.explains)
		winner.node, winner.trend = cmp.Or(winner.node, loser.node), cmp.Or(winner.trend, loser.trend)
		winner.overdue = winner.overdue || loser.overdue && loser.certainty == confirmed // an active alert must not disappear to wait for a cause
		if winner.lasting || winner.certainty != confirmed {
			winner.dueTo = slices.Concat(winner.dueTo, loser.dueTo)
		} else {
			winner.dueTo = slices.Concat(loser.blamed, winner.dueTo)
		}

		quick[i] = winner
	}

	return quick
}

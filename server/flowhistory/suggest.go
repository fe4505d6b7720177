package flowhistory

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

// maxRejected is how many of a pair's calls may have received only 4xx responses before they are treated as a scan.
const maxRejected = 16

// Suggest proposes one intention for each pair of services, which allows the recorded calls and as little else as rules can express. It
// returns the same errors as Report.
func (m *Memory) Suggest(ctx context.Context, reader Reader, s *state.Snapshot, q client.SuggestQuery) (client.Suggestion, error) {
	pairs, evidence, err := m.record(ctx, reader, flow.Window{Source: q.Source, Destination: q.Destination, Since: q.Since})
	if err != nil {
		return client.Suggestion{}, err
	}
	a := adviser{
		Suggestion: client.Suggestion{Intentions: []intentions.Intention{}, Evidence: evidence},
		judge:      judge{state: s, trustDomain: m.cfg.TrustDomain, now: time.Now()}, query: q,
		reader: reader,
	}
	for _, calls := range pairs {
		if ctx.Err() != nil {
			return client.Suggestion{}, ctx.Err()
		}
		a.propose(calls)
	}
	if a.NeverAllowed > 0 {
		a.Notes = append(a.Notes, fmt.Sprintf("calls that were never allowed are omitted: %d", a.NeverAllowed))
	}
	slices.Sort(a.wider)
	for _, name := range slices.Compact(a.wider) {
		a.Notes = append(a.Notes, "intention "+name+" still applies to all other matching services until it is deleted")
	}
	return a.Suggestion, nil
}

// adviser builds a suggestion one pair at a time.
type adviser struct {
	client.Suggestion
	judge  judge
	reader Reader
	query  client.SuggestQuery
	draft  intentions.Intention
	wider  []string
}

func (a *adviser) note(format string, args ...any) {
	a.Notes = append(a.Notes, a.draft.Source+" → "+a.draft.Destination+": "+fmt.Sprintf(format, args...))
}

func (a *adviser) propose(calls []recorded) {
	p, trustDomain := calls[0].pair(), a.judge.trustDomain
	a.draft = intentions.Intention{Source: flow.Short(p.source, trustDomain), Destination: flow.Short(p.destination, trustDomain)}
	if calls = a.wanted(calls); len(calls) == 0 {
		return
	}
	if p.destination.TrustDomain != trustDomain {
		a.draft.Destination = state.NameAtPeer(a.judge.state, p.destination)
		a.noteCalledNames(p)
		return
	}
	if !a.exists(p.destination.Namespace) || p.source.TrustDomain == trustDomain && !a.exists(p.source.Namespace) {
		a.note("omitted because its namespace no longer exists")
		return
	}
	a.noteCalledNames(p)
	now := a.judge.termsOf(p)
	a.respell(p.source)
	var closed []recorded // calls that the intentions in force deny
	conditional := false  // their rules depend on data that isn't recorded
	for _, c := range calls {
		if !slices.Contains(a.draft.Ports, c.Port) {
			a.draft.Ports = append(a.draft.Ports, c.Port)
		}
		switch r := a.judge.rule(now, &c.Call); r.allowed {
		case none:
			closed = append(closed, c)
		case some:
			conditional = conditional || len(now.deciders) > 1 || a.judge.firstMatch(now.deciders[0].Rules, &c.Call).allowed == some
		case all:
		}
	}
	if conditional && len(now.deciders) > 1 {
		a.note("omitted because several intentions apply, with conditions on data that is not recorded")
		return
	}
	switch {
	case conditional: // rules derived from the record alone would lose those conditions
		a.draft.Rules = slices.Concat(now.deciders[0].Rules, a.rulesFor(closed))
		a.note("the existing rules are kept because they match on data that is not recorded")
	case a.query.NoRules || slices.ContainsFunc(calls, func(c recorded) bool { return c.Method == "" || c.Upgrade == tally.Any }):
		a.draft.Action = intentions.Allow
	default:
		a.draft.Rules = a.rulesFor(calls)
	}
	a.inherit(now)
	if err := a.draft.Validate(); err != nil {
		a.note("omitted because it cannot be expressed as an intention: %v", err)
		return
	}
	a.Intentions = append(a.Intentions, a.draft)
	a.noteClosed(closed)
}

func (a *adviser) noteCalledNames(p pair) {
	for _, called := range a.judge.calledNames(p) {
		a.note("these calls may be routed through %s, so keep an intention for that name too", a.reader.calledName(called))
	}
}

// respell names a peer's service by its peer mesh, unless the pair's existing intention uses the SPIFFE ID. An intention in the other form
// wouldn't replace the existing one, and both would have to allow a call.
func (a *adviser) respell(source spiffe.ID) {
	if source.TrustDomain == a.judge.trustDomain {
		return
	}
	key, _ := a.draft.Key() // Validate follows
	if _, stored := a.judge.specs[key]; !stored {
		a.draft.Source = cmp.Or(state.NameAtPeer(a.judge.state, source), a.draft.Source)
	}
}

func (a *adviser) exists(namespace string) bool {
	_, ok := state.Namespaces.Get(a.judge.state, namespace)
	return ok || namespace == catalog.DefaultNamespace
}

// wanted returns the calls to cover.
func (a *adviser) wanted(calls []recorded) []recorded {
	seen := len(calls)
	calls = slices.DeleteFunc(calls, func(c recorded) bool { return c.Port == "" || !c.passed() && !a.query.Denied })
	a.NeverAllowed += seen - len(calls)
	useful := slices.DeleteFunc(slices.Clone(calls), func(c recorded) bool { return c.was[rejected] && !c.was[served] })
	if n := len(calls) - len(useful); n > maxRejected {
		a.note("omitted %d calls that received only 4xx responses and look like a scan", n)
		return useful
	}
	return slices.DeleteFunc(calls, func(c recorded) bool {
		stray := !c.was[served] && c.Path == tally.AnyPath && !a.query.NoRules
		if stray {
			a.note("omitted %s %s because it was never served and a rule for it would allow all paths", c.Method, c.Path)
		}
		return stray
	})
}

// inherit carries over the existing settings that can't be derived from recorded calls.
func (a *adviser) inherit(now terms) {
	own, _ := a.draft.Key() // Validate follows
	stored := a.judge.specs[own]
	a.draft.Reason, a.draft.Observe = stored.Reason, stored.Observe
	for _, i := range now.deciders {
		if i.JWT != nil {
			a.draft.JWT = i.JWT
		}
		if key, _ := i.Key(); key.In(a.judge.trustDomain) != own && i.Action != intentions.Deny {
			a.wider = append(a.wider, key.String())
		} else if i.Expires != nil {
			a.note("the existing intention expires, but this one does not")
		}
	}
}

func (a *adviser) noteClosed(closed []recorded) {
	opened := 0
	for _, c := range closed {
		if a.judge.ruleBy(&a.draft, &c.Call).allowed != none {
			opened++
		}
	}
	if opened > 0 {
		a.note("currently denied calls that it would allow: %d", opened)
	}
	if opened < len(closed) {
		a.note("calls still denied by settings kept from the existing intention: %d", len(closed)-opened)
	}
}

// rulesFor returns rules that allow the requests among calls. If there would be too many, the
// longest paths become prefixes.
func (a *adviser) rulesFor(calls []recorded) []intentions.Rule {
	var requests []flow.Call
	depth := 0
	for _, c := range calls {
		if c.Method != "" {
			requests, depth = append(requests, flow.Call{Method: c.Method, Path: c.Path, Upgrade: c.Upgrade}), max(depth, strings.Count(c.Path, "/"))
		}
	}
	rules := a.leastRules(requests)
	for ; len(rules) > intentions.MaxRules && depth > 0; depth-- {
		for i, r := range requests {
			if segments := strings.Split(r.Path, "/"); len(segments) > depth {
				requests[i].Path = strings.Join(append(segments[:depth], tally.Rest), "/")
			}
		}
		rules = a.leastRules(requests)
	}
	for _, r := range rules {
		if r.PathPrefix != "" {
			a.note("%q is broader than the recorded calls, whose paths were too numerous or unusual to store", r.HTTP())
		}
	}
	return rules
}

// leastRules returns a rule for each template, omitting those that a broader rule already covers.
func (a *adviser) leastRules(requests []flow.Call) (rules []intentions.Rule) {
	slices.SortFunc(requests, tally.Compare)
	single := make([]intentions.Rule, len(requests))
	for i, c := range requests {
		r := ruleFor(c.Path)
		if r.Action = intentions.Allow; c.Method != tally.Any {
			r.Methods = []string{c.Method}
		}
		if c.Upgrade != "" && c.Upgrade != catalog.UpgradeWebSocket {
			r.Upgrades = []string{c.Upgrade}
		}
		single[i] = r
	}
	dropped := make([]bool, len(requests))
	for i, r := range single {
		for k := 0; k < len(single) && !dropped[i]; k++ {
			if fixed, _, _ := strings.Cut(requests[k].Path, "{"); k != i && !dropped[k] && strings.HasPrefix(requests[i].Path, fixed) {
				covered, _ := a.judge.matches(&single[k], &requests[i])
				dropped[i] = covered == all
			}
		}
		if dropped[i] {
			continue
		}
		same := slices.IndexFunc(rules, func(o intentions.Rule) bool {
			return o.Path == r.Path && o.PathPrefix == r.PathPrefix && o.PathRegex == r.PathRegex && slices.Equal(o.Upgrades, r.Upgrades) &&
				len(o.Methods) < intentions.MaxMethods
		})
		if same < 0 {
			rules = append(rules, r)
		} else {
			rules[same].Methods = append(rules[same].Methods, r.Methods...)
		}
	}
	return rules
}

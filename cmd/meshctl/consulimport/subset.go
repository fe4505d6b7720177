package consulimport

import (
	"maps"
	"reflect"
	"slices"
	"strconv"
	"strings"

	"github.com/hashicorp/consul/api"
	"github.com/hashicorp/go-bexpr"

	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/internal/platform/consul"
)

// maxAlternatives is the number of entries that a subset rule's any_of can have.
const maxAlternatives = 32

// subset adds a resolver's subset to a policy. It uses a subset rule only if metadata values aren't enough, because
// plain subsets are easier to read.
func (t *translator) subset(p *traffic.ServicePolicy, name string, o consul.Object) {
	if o.Bool("OnlyPassing") {
		o.Drop("OnlyPassing", "instances with warning status also receive traffic")
	}

	p.Subsets[name] = map[string]string{}

	filter := o.Text("Filter")
	if filter == "" {
		return
	}

	if _, err := consul.Filter[*api.ServiceEntry](filter); err != nil {
		o.Fail("Filter", "%v", err)
		return
	}

	tree, _ := consul.ParseFilter(filter) // it has just been compiled
	f := subsetFilter{translator: t, policy: p, name: name, from: o}

	if countAlternatives(tree, false) > maxAlternatives {
		p.Subsets[name] = f.freeze(filter, "more than "+strconv.Itoa(maxAlternatives)+" alternatives").Meta
		return
	}

	alternatives := f.alternatives(tree, false)
	rule := traffic.SubsetRule{Name: name, KeepSessions: !f.readsTags}

	switch {
	case len(alternatives) > 1:
		rule.AnyOf = alternatives
	case reflect.DeepEqual(alternatives[0], traffic.Selector{Meta: alternatives[0].Meta}):
		p.Subsets[name] = alternatives[0].Meta
		return
	default:
		rule.Selector = alternatives[0]
	}

	if f.readsTags {
		o.Change("Filter", "follows the service's tags, not its sidecar's; "+
			"TCP sessions are closed when their instance leaves the subset, unless keep_sessions is set")
	}

	delete(p.Subsets, name)
	p.SubsetRules = append(p.SubsetRules, rule)
}

// A subsetFilter converts the filter expression of one subset to selectors.
type subsetFilter struct {
	translator *translator
	policy     *traffic.ServicePolicy
	name       string
	from       consul.Object

	readsTags bool
	frozen    int // the number of conditions that were evaluated during the import
}

// countAlternatives returns the length of the result of alternatives, or maxAlternatives+1 if that is lower.
func countAlternatives(tree any, negated bool) int {
	switch e := tree.(type) {
	case *bexpr.UnaryExpression:
		return countAlternatives(e.Operand, !negated)
	case *bexpr.BinaryExpression:
		left, right := countAlternatives(e.Left, negated), countAlternatives(e.Right, negated)
		if (e.Operator == bexpr.BinaryOpAnd) != negated {
			return min(left*right, maxAlternatives+1)
		}

		return min(left+right, maxAlternatives+1)
	default:
		return 1
	}
}

// alternatives returns an expression, or its negation, in disjunctive normal form. The result is never empty.
func (f *subsetFilter) alternatives(tree any, negated bool) []traffic.Selector {
	switch e := tree.(type) {
	case *bexpr.UnaryExpression:
		return f.alternatives(e.Operand, !negated)
	case *bexpr.MatchExpression:
		return []traffic.Selector{f.condition(e, negated)}
	case *bexpr.BinaryExpression:
		left, right := f.alternatives(e.Left, negated), f.alternatives(e.Right, negated)
		if (e.Operator == bexpr.BinaryOpAnd) != negated {
			return intersections(left, right)
		}

		return slices.Concat(left, right)
	default:
		f.from.Fail("Filter", "has an unsupported kind of expression")
		return []traffic.Selector{{}}
	}
}

func intersections(left, right []traffic.Selector) (all []traffic.Selector) {
	for _, a := range left {
		for _, b := range right {
			all = append(all, intersection(a, b))
		}
	}

	return all
}

// intersection returns the selector for the instances that match both a and b.
func intersection(a, b traffic.Selector) traffic.Selector {
	both := traffic.Selector{
		Tags: sortedUnion(a.Tags, b.Tags), NotTags: sortedUnion(a.NotTags, b.NotTags), Tagged: a.Tagged,
		MetaKeys: sortedUnion(a.MetaKeys, b.MetaKeys), NotMetaKeys: sortedUnion(a.NotMetaKeys, b.NotMetaKeys),
		Meta: a.Meta, NotMeta: a.NotMeta,
	}

	for key, value := range b.Meta {
		if other, ok := a.Meta[key]; ok && other != value {
			return noInstances()
		}

		both.Meta = withEntry(both.Meta, key, value)
	}

	for key, values := range b.NotMeta {
		both.NotMeta = withEntry(both.NotMeta, key, sortedUnion(a.NotMeta[key], values))
	}

	if a.Tagged == nil {
		both.Tagged = b.Tagged
	} else if b.Tagged != nil && *a.Tagged != *b.Tagged {
		return noInstances()
	}

	return both
}

// noInstances returns a selector for conditions that contradict each other.
func noInstances() traffic.Selector {
	return traffic.Selector{Tags: []string{"never"}, NotTags: []string{"never"}}
}

func sortedUnion(a, b []string) []string {
	all := slices.Concat(a, b)
	slices.Sort(all)

	return slices.Compact(all)
}

// withEntry returns a copy of a map, which may be nil, with one entry set.
func withEntry[V any](m map[string]V, key string, value V) map[string]V {
	m = maps.Collect(maps.All(m))
	m[key] = value

	return m
}

// condition converts one comparison, or its negation.
func (f *subsetFilter) condition(e *bexpr.MatchExpression, negated bool) traffic.Selector {
	holds, fails, ok := selectorsFor(e)

	probe := traffic.ServicePolicy{Name: "any", SubsetRules: []traffic.SubsetRule{{Name: "any", Selector: holds}}}
	if !ok || probe.Validate() != nil {
		text := comparisonText(e)
		if negated {
			text = "not " + text
		}

		return f.freeze(text, "this condition on "+e.Selector.String())
	}

	f.readsTags = f.readsTags || e.Selector[1] == "Tags"

	negative := e.Operator == bexpr.MatchNotIn || e.Operator == bexpr.MatchNotEqual || e.Operator == bexpr.MatchIsNotEmpty
	if negative != negated {
		return fails
	}

	return holds
}

// selectorsFor returns the selectors for the positive form of a comparison (in, == or is empty) and for its negation.
func selectorsFor(e *bexpr.MatchExpression) (holds, fails traffic.Selector, ok bool) {
	field := e.Selector.String()
	contains := e.Operator == bexpr.MatchIn || e.Operator == bexpr.MatchNotIn
	equals := e.Operator == bexpr.MatchEqual || e.Operator == bexpr.MatchNotEqual
	empty := e.Operator == bexpr.MatchIsEmpty || e.Operator == bexpr.MatchIsNotEmpty

	switch {
	case field == "Service.Tags" && contains:
		holds.Tags = []string{e.Value.Raw}
		fails.NotTags = holds.Tags
	case field == "Service.Tags" && empty:
		holds.Tagged = new(false)
		fails.Tagged = new(true)
	case field == "Service.Meta" && contains:
		holds.MetaKeys = []string{e.Value.Raw}
		fails.NotMetaKeys = holds.MetaKeys
	case len(e.Selector) == 3 && e.Selector[:2].String() == "Service.Meta" && equals:
		holds.Meta = map[string]string{e.Selector[2]: e.Value.Raw}
		fails.NotMeta = map[string][]string{e.Selector[2]: {e.Value.Raw}}
	default:
		return holds, fails, false
	}

	return holds, fails, true
}

// freeze evaluates an expression that no selector can express, and gives the imported instances that match it a
// metadata key. The rest of the filter stays live. Other instances never match, even if the expression is negated.
func (f *subsetFilter) freeze(text, description string) traffic.Selector {
	mark := "subset-" + f.name

	f.frozen++
	if f.frozen > 1 {
		mark += "." + strconv.Itoa(f.frozen)
	}

	matches, err := consul.Filter[*api.ServiceEntry](text)
	if err != nil {
		f.from.Fail("Filter", "%v", err)
		return traffic.Selector{}
	}

	marked := 0

	for _, i := range f.translator.instances[f.policy.Ref()] {
		d := &i.Definition
		service := &api.AgentService{
			ID: i.ID, Service: i.Name, Address: i.Address, Port: int(d.Port), Tags: d.Tags, Meta: d.Meta,
		}

		if matches(&api.ServiceEntry{Node: i.node, Service: service}) {
			d.Meta = withEntry(d.Meta, mark, "true")
			marked++
		}
	}

	f.from.Change("Filter", "subsets can't evaluate %s: %d imported instance(s) received %s = \"true\"; "+
		"add it to any other instances that belong in the subset", description, marked, mark)

	return traffic.Selector{Meta: map[string]string{mark: "true"}}
}

// comparisonText formats a comparison as a filter expression, because bexpr can't evaluate a part of a tree.
func comparisonText(e *bexpr.MatchExpression) string {
	operators := map[bexpr.MatchOperator]string{
		bexpr.MatchEqual: "==", bexpr.MatchNotEqual: "!=",
		bexpr.MatchIn: "contains", bexpr.MatchNotIn: "not contains",
		bexpr.MatchIsEmpty: "is empty", bexpr.MatchIsNotEmpty: "is not empty",
		bexpr.MatchMatches: "matches", bexpr.MatchNotMatches: "not matches",
	}

	parts := []string{e.Selector[0]}
	for _, field := range e.Selector[1:] {
		parts = append(parts, "[", filterString(field), "]")
	}

	parts = append(parts, " ", operators[e.Operator])
	if e.Value != nil {
		parts = append(parts, " ", filterString(e.Value.Raw))
	}

	return strings.Join(parts, "")
}

// filterString quotes text for a filter expression, in which even an escaped quotation mark ends a string.
func filterString(text string) string {
	quoted := strconv.Quote(text)

	return `"` + strings.ReplaceAll(quoted[1:len(quoted)-1], `\"`, `\x22`) + `"`
}

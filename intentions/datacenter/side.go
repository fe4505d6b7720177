package datacenter

import (
	"encoding/json"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
)

const wildcard = "*"

// A pair is a source and a destination. A wildcard in it stands for the services that no narrower intention names.
type pair struct{ source, destination catalog.Name }

func pairOf(key intentions.Key) pair {
	return pair{
		source:      catalog.Name{Namespace: key.SourceNamespace, Name: key.Source},
		destination: catalog.Name{Namespace: key.DestinationNamespace, Name: key.Destination},
	}
}

// intersect returns the calls that two overlapping pairs share.
func (p pair) intersect(other pair) pair {
	if covers(p.source, other.source) {
		p.source = other.source
	}
	if covers(p.destination, other.destination) {
		p.destination = other.destination
	}

	return p
}

func everything() catalog.Name { return catalog.Name{Namespace: wildcard, Name: wildcard} }

// patterns returns the patterns that cover a name, starting with the name itself.
func patterns(name catalog.Name) []catalog.Name {
	return slices.Compact([]catalog.Name{name, {Namespace: name.Namespace, Name: wildcard}, everything()})
}

func covers(pattern, name catalog.Name) bool { return slices.Contains(patterns(name), pattern) }

// An entry is an enforced intention.
type entry struct {
	key     intentions.Key
	expires time.Time // zero: never
	// terms is Allowed, Denied, or an encoding of the conditions.
	terms string
}

func newEntry(key intentions.Key, i intentions.Intention) *entry {
	e := &entry{key: key}
	if i.Expires != nil {
		e.expires = *i.Expires
	}

	allows := func(r intentions.Rule) bool { return r.Action == intentions.Allow }

	switch {
	case i.Action != intentions.Allow && !slices.ContainsFunc(i.Rules, allows):
		e.terms = string(Denied)
	case i.Action == intentions.Allow && len(i.Ports) == 0 && i.JWT == nil:
		e.terms = string(Allowed)
	default:
		conditions := intentions.Trial{Rules: i.Rules, Ports: slices.Sorted(slices.Values(i.Ports)), JWT: i.JWT}
		encoded, _ := json.Marshal(conditions) // it was read from JSON
		e.terms = string(encoded)
	}

	return e
}

// A decision is what one side's intentions decide for a pair.
type decision struct {
	// terms is equal for equal decisions.
	terms string
	// scope is the pair that the deciding intentions share. It covers everything if there are none.
	scope pair
	// by holds the deciding intentions. A call must satisfy all of them.
	by []*entry
}

func (d decision) outcome() Outcome {
	if outcome := Outcome(d.terms); outcome == Allowed || outcome == Denied {
		return outcome
	}

	return Restricted
}

// A side indexes the intentions for the callers of one mesh.
type side struct {
	named map[pair][]*entry
	// labeled lists the intentions for a label under each of the label's services.
	labeled map[pair][]*entry
}

func newSide() side { return side{named: map[pair][]*entry{}, labeled: map[pair][]*entry{}} }

// decide follows the precedence of intentions.Key.Rank.
func (s side) decide(p pair, at time.Time) decision {
	sources := patterns(p.source)

	for _, destination := range patterns(p.destination) {
		for _, source := range sources {
			scope := pair{source, destination}

			if source.Name == wildcard && source.Namespace != wildcard { // labels outrank a namespace
				member := pair{p.source, destination}
				if own := live(s.labeled[member], at); len(own) > 0 {
					return combine(member, append(own, live(s.labeled[scope], at)...))
				}
				if shared := live(s.labeled[scope], at); len(shared) > 0 {
					return combine(scope, shared)
				}
			}

			if entries := live(s.named[scope], at); len(entries) > 0 {
				return combine(scope, entries)
			}
		}
	}

	return decision{terms: string(Denied), scope: pair{everything(), everything()}}
}

func live(entries []*entry, at time.Time) (found []*entry) {
	for _, e := range entries {
		if e.expires.IsZero() || at.Before(e.expires) {
			found = append(found, e)
		}
	}

	return found
}

// combine returns the decision of equally specific intentions, without those that don't affect it. It reuses the slice.
func combine(scope pair, entries []*entry) decision {
	// Among equal terms, the intention that lasts longest comes first.
	slices.SortFunc(entries, func(a, b *entry) int {
		switch {
		case a.terms != b.terms:
			return strings.Compare(a.terms, b.terms)
		case a.expires.IsZero() || b.expires.IsZero():
			return a.expires.Compare(b.expires)
		default:
			return b.expires.Compare(a.expires)
		}
	})
	entries = slices.CompactFunc(entries, func(a, b *entry) bool { return a.terms == b.terms })

	if i := slices.IndexFunc(entries, func(e *entry) bool { return e.terms == string(Denied) }); i >= 0 {
		entries = entries[i : i+1]
	}
	if len(entries) > 1 {
		entries = slices.DeleteFunc(entries, func(e *entry) bool { return e.terms == string(Allowed) })
	}

	d := decision{scope: scope, by: entries}
	for _, e := range entries {
		d.terms += e.terms
	}

	return d
}

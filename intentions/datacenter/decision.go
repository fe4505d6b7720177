package datacenter

import (
	"encoding/json"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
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

// An entry is the phase of an intention that takes part in a decision.
type entry struct {
	key     intentions.Key
	expires time.Time // zero: never
	// terms is Allowed, Denied, or an encoding of the conditions.
	terms string
}

func newEntry(i intentions.Intention) *entry {
	e := &entry{}
	e.key, _ = i.Key() // it compiled
	if i.Expires != nil {
		e.expires = *i.Expires
	}

	switch {
	case i.DeniesAll():
		e.terms = string(Denied)
	case i.AllowsAll():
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

// Policies are compiled for these trust domains, because the meshes may not be peered yet.
const (
	localDomain  = "local.invalid"
	remoteDomain = "remote.invalid"
)

// policy returns the compiled intentions for a destination, which can be a wildcard.
func (c *comparison) policy(destination catalog.Name) *intentions.Policy {
	if policy, ok := c.policies[destination]; ok {
		return policy
	}

	var all []intentions.Intention
	for _, pattern := range patterns(destination) {
		all = slices.AppendSeq(all, maps.Values(c.byDestination[pattern]))
	}
	for _, deny := range c.Peer.Denies(localDomain, c.facts.Labels, all) {
		all = append(all, deny.Intention)
	}

	// Only the intentions that cover the whole wildcard were selected, so any service in it will do.
	service := destination
	if service.Namespace == wildcard {
		service.Namespace = "any"
	}
	if service.Name == wildcard {
		service.Name = "any"
	}

	c.policies[destination], _ = c.facts.Compile(localDomain, service, all) // a nil policy denies, as on a proxy

	return c.policies[destination]
}

func (c *comparison) local(p pair, at time.Time) decision  { return c.decide(localDomain, p, at) }
func (c *comparison) remote(p pair, at time.Time) decision { return c.decide(remoteDomain, p, at) }

// decide returns the decision for the callers in one trust domain.
func (c *comparison) decide(domain string, p pair, at time.Time) decision {
	scope := pair{everything(), everything()}

	var entries []*entry
	for _, i := range c.policy(p.destination).Deciders(spiffe.Service(domain, p.source.Namespace, p.source.Name), at) {
		e := newEntry(i)
		entries = append(entries, e)

		shared := pairOf(e.key)
		if label := e.key.Label(); label != "" {
			shared.source = p.source
			if !c.members[label][p.source] {
				shared.source.Name = wildcard
			}
		}
		scope = scope.intersect(shared)
	}

	if len(entries) == 0 {
		return decision{terms: string(Denied), scope: scope}
	}

	return combine(scope, entries)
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

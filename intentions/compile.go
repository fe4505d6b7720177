package intentions

import (
	"cmp"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
)

// Facts are the inputs other than intentions that affect the authorization decisions for a destination.
type Facts struct {
	// Labels maps each service label that is used as a source to its services.
	Labels map[string][]string `json:"labels,omitempty"`
	// Issuers contains the JWT providers that the intentions refer to.
	Issuers map[string]Issuer `json:"issuers,omitempty"`
	// ObserveUntil is when observe mode ends for the destination's namespace.
	ObserveUntil time.Time `json:"observe_until,omitzero"`
	// Peers contains the peer meshes that the sources belong to, by name.
	Peers map[string]Peer `json:"peers,omitempty"`
}

// IsZero reports whether f is empty.
func (f Facts) IsZero() bool {
	return len(f.Labels) == 0 && len(f.Issuers) == 0 && len(f.Peers) == 0 && f.ObserveUntil.IsZero()
}

// Compile builds the policy for one destination in the given trust domain. It ignores intentions for other destinations. If an
// intention that covers the destination is invalid, Compile returns no policy and an error that wraps ErrInvalid. The caller
// must then keep the last good policy or deny.
//
// Compile uses empty Facts, so a label source is an error and no token is accepted.
func Compile(trustDomain string, destination catalog.Name, all []Intention) (*Policy, error) {
	return Facts{}.Compile(trustDomain, destination, all)
}

// Compile is like the Compile function, but uses the facts in f. An intention in ModeObserve that has the same key as an
// enforced intention is equivalent to a Trial of that intention.
func (f Facts) Compile(trustDomain string, destination catalog.Name, all []Intention) (*Policy, error) {
	if _, err := spiffe.ParseTrustDomain(trustDomain); err != nil {
		return nil, fmt.Errorf("%w: policy for %s: %w", ErrInvalid, destination, err)
	}
	if _, err := catalog.ParseName(destination.String()); err != nil {
		return nil, fmt.Errorf("%w: policy for %s: %w", ErrInvalid, destination, err)
	}
	c := compiler{facts: f, issuers: map[string]issuer{}, observed: map[Key]bool{}}
	for _, i := range all {
		key, err := i.Key()
		if err != nil {
			return nil, err
		}
		if key = key.In(trustDomain); !key.CoversDestination(destination) {
			continue
		}
		if err := c.add(key, i); err != nil {
			return nil, fmt.Errorf("%w %s: %w", ErrInvalid, key, err)
		}
	}
	p := &Policy{trustDomain: trustDomain, destination: destination, facts: f}
	p.index(slices.DeleteFunc(slices.Clone(c.entries), (*entry).observed))
	if len(c.observed) > 0 || !f.ObserveUntil.IsZero() {
		p.shadow, p.versions = &Policy{trustDomain: trustDomain, destination: destination}, &sync.Map{}
		p.shadow.index(slices.DeleteFunc(c.entries, func(e *entry) bool { return !e.observed() && c.observed[e.key] }))
	}
	return p, nil
}

// A compiler collects the entries of one policy and the state that they share.
type compiler struct {
	facts    Facts
	issuers  map[string]issuer
	entries  []*entry
	observed map[Key]bool
}

func (c *compiler) add(key Key, i Intention) error {
	err := i.ValidateStored()
	if part, ok := i.Enforced(); ok && err == nil {
		err = c.addPhases(key, part)
	}
	if part, ok := i.Observed(); ok && err == nil {
		err = c.addEntry(key, part, time.Time{})
	}
	return err
}

// addPhases adds an entry for each phase of an intention, which starts when the previous one expires.
func (c *compiler) addPhases(key Key, i Intention) error {
	var starts time.Time
	for _, phase := range i.Phases() {
		if err := c.addEntry(key, phase, starts); err != nil {
			return err
		}
		if phase.Expires != nil {
			starts = *phase.Expires
		}
	}
	return nil
}

func (c *compiler) addEntry(key Key, i Intention, starts time.Time) (err error) {
	e := &entry{key: key, rank: key.Rank(), action: i.Action, ports: i.Ports, starts: starts, spec: i, onlyDenies: i.onlyDenies()}
	var open bool
	if e.domain, open = c.facts.domain(key); !open {
		return nil
	}
	if i.Expires != nil {
		e.expires = *i.Expires
	}
	if e.observed() {
		e.name, c.observed[key] = key.String(), true
	}
	if e.sources, err = c.facts.sources(key); err != nil {
		return err
	}
	if e.token, err = c.token(i.JWT); err != nil {
		return fmt.Errorf("jwt: %w", err)
	}
	for n, r := range i.Rules {
		one, err := compileRule(r)
		if err == nil {
			one.token, err = c.token(r.JWT)
		}
		if err != nil {
			return fmt.Errorf("rules[%d]: %w", n, err)
		}
		e.rules = append(e.rules, one)
	}
	c.entries = append(c.entries, e)
	return nil
}

// index builds the lookup chains for each exact source, namespace and trust domain.
func (p *Policy) index(entries []*entry) {
	p.exact = map[sourceKey][]*entry{}
	p.namespaces = map[namespaceKey][]*entry{}
	p.domains = map[string][]*entry{}
	for _, e := range entries {
		td := e.domain
		for _, source := range e.sources {
			switch {
			case source.Namespace == wildcard:
				p.domains[td] = merge(p.domains[td], []*entry{e})
			case source.Name == wildcard:
				k := namespaceKey{td, source.Namespace}
				p.namespaces[k] = append(p.namespaces[k], e)
			default:
				k := sourceKey{td, source.Namespace, source.Name}
				p.exact[k] = append(p.exact[k], e)
			}
		}
	}
	for k, chain := range p.namespaces {
		p.namespaces[k] = merge(chain, p.domains[k.trustDomain])
	}
	for k, chain := range p.exact {
		wider, ok := p.namespaces[namespaceKey{k.trustDomain, k.namespace}]
		if !ok {
			wider = p.domains[k.trustDomain]
		}
		p.exact[k] = merge(chain, wider)
	}
}

// merge returns a new chain with the entries of a and b, without duplicates and most specific first.
func merge(a, b []*entry) []*entry {
	all := slices.Concat(a, b)
	chain := all[:0]
	for _, e := range all {
		if !slices.Contains(chain, e) { // a label may cover a service twice
			chain = append(chain, e)
		}
	}
	slices.SortStableFunc(chain, func(x, y *entry) int {
		return cmp.Or(cmp.Compare(y.rank, x.rank), cmp.Compare(x.key.Source, y.key.Source))
	})
	return chain
}

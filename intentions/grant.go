package intentions

import (
	"cmp"
	"slices"
	"time"
)

// A Class is a group of callers that a policy treats identically. It is either a single service, or the
// services in a namespace (Name is "*") or a trust domain (Namespace is also "*") that are not in a narrower
// class.
type Class struct {
	TrustDomain, Namespace, Name string
}

// Wider returns the class that the callers in c fall back to if a policy has no entry for c. It returns false if c is a whole trust domain.
func (c Class) Wider() (Class, bool) {
	if c.Name != wildcard {
		return Class{c.TrustDomain, c.Namespace, wildcard}, true
	}
	return Class{c.TrustDomain, wildcard, wildcard}, c.Namespace != wildcard
}

// Compare orders classes as cmp.Compare does.
func (c Class) Compare(o Class) int {
	return cmp.Or(cmp.Compare(c.TrustDomain, o.TrustDomain), cmp.Compare(c.Namespace, o.Namespace), cmp.Compare(c.Name, o.Name))
}

// A Grant is a period during which the same intentions apply to a class and can allow some of its requests.
type Grant struct {
	// From is inclusive and Until is exclusive. A zero time means unbounded.
	From, Until time.Time
	// By are the intentions that must all allow a request. If it is empty, every request is allowed.
	By []Intention
}

// Grants returns the policy as a lookup table, for proxies that can't call Decide. The table lists each class's grants for a
// port, starting at now. A class without grants is denied, as is a caller without a class. Precedence, labels, peers, expiry
// and observe mode are already resolved.
func (p *Policy) Grants(port string, now time.Time) map[Class][]Grant {
	all := map[Class][]Grant{}
	if p == nil || p.destination.IsZero() {
		return all
	}
	add := func(domain, namespace, name string, chain []*entry) {
		all[Class{cmp.Or(domain, p.trustDomain), namespace, name}] = grants(chain, port, now)
	}
	for k, chain := range p.exact {
		add(k.trustDomain, k.namespace, k.name, chain)
	}
	for k, chain := range p.namespaces {
		add(k.trustDomain, k.namespace, wildcard, chain)
	}
	for domain, chain := range p.domains {
		add(domain, wildcard, wildcard, chain)
	}
	if len(p.domains[""]) == 0 && now.Before(p.facts.ObserveUntil) {
		all[Class{p.trustDomain, wildcard, wildcard}] = []Grant{{Until: p.facts.ObserveUntil}}
	}
	return all
}

// grants returns a chain's grants over time. A grant ends when one of its deciding intentions expires.
func grants(chain []*entry, port string, now time.Time) (all []Grant) {
	var from time.Time
	for {
		top := topRank(chain, now)
		if len(top) == 0 {
			return all
		}
		g, open := Grant{From: from}, true
		for _, e := range top {
			g.By = append(g.By, e.spec)
			open = open && e.mayAllow() && (len(e.ports) == 0 || slices.Contains(e.ports, port))
			if !e.expires.IsZero() && (g.Until.IsZero() || e.expires.Before(g.Until)) {
				g.Until = e.expires
			}
		}
		if open {
			all = append(all, g)
		}
		if g.Until.IsZero() {
			return all
		}
		from, now = g.Until, g.Until
	}
}

package datacenter

import (
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
)

// A Peer is a peer mesh that is declared as a datacenter.
type Peer struct {
	// Name is the peer's name. TrustDomain is its trust domain, or empty if the meshes aren't peered yet.
	Name, TrustDomain string
	// NoTemporary is set while some proxies may not support intentions.Temporary. A local deny then also overrides an expiring
	// intention with the same key, because it can't be made to wait for that expiry.
	NoTemporary bool
}

// names reports whether a key's source is in the peer mesh.
func (p Peer) names(key intentions.Key) bool {
	return key.SourceTrustDomain != "" && (key.Peer() == p.Name || key.SourceTrustDomain == p.TrustDomain)
}

func (p Peer) key(calls pair) intentions.Key {
	return intentions.Key{
		DestinationNamespace: calls.destination.Namespace, Destination: calls.destination.Name,
		SourceTrustDomain: p.Name + ":", SourceNamespace: calls.source.Namespace, Source: calls.source.Name,
	}
}

// A Deny is a local deny that is extended to the peer's callers with the same names. It is never stored.
type Deny struct {
	// From is the key of the local deny, and Key is the key of Intention.
	From, Key intentions.Key
	Intention intentions.Intention
}

// A keyed is an enforced intention with its parsed key.
type keyed struct {
	key intentions.Key
	intentions.Intention
}

// Denies returns the intentions that extend the local denies to the peer's callers. A local deny applies to them if it is more
// specific than the intention that matches them, which ordinary precedence achieves once it is restated for the peer's callers.
//
// The intentions in all must cover the same destination. trustDomain is this mesh's, and labels maps each label to its services.
func (p Peer) Denies(trustDomain string, labels map[string][]string, all []intentions.Intention) []Deny {
	var local, wide []keyed
	remote := map[pair][]intentions.Intention{}

	for _, i := range all {
		key, err := i.Key()
		enforced, inForce := i.Enforced()

		switch key = key.In(trustDomain); {
		case err != nil || !inForce: // an invalid intention fails the whole policy
		case key.SourceTrustDomain == "" && i.DeniesAll():
			local = append(local, keyed{key, enforced}) // its temporary access is an allow, and doesn't extend
		case p.names(key):
			remote[pairOf(key)] = append(remote[pairOf(key)], enforced)
			if (key.Source == wildcard || key.Destination == wildcard) && (!i.DeniesAll() || len(i.Temporary) > 0) {
				wide = append(wide, keyed{key, enforced})
			}
		}
	}

	var denies []Deny
	for _, deny := range local {
		for _, source := range sourcesOf(deny.key, labels) {
			overridden := func(w keyed) bool {
				other := pairOf(w.key).source
				return w.key.Rank() < deny.key.Rank() && (covers(other, source) || covers(source, other))
			}
			if !slices.ContainsFunc(wide, overridden) {
				continue // nothing less specific could admit the caller
			}

			calls := pair{source, pairOf(deny.key).destination}
			if extended, ok := p.extend(deny, p.key(calls), remote[calls]); ok {
				denies = append(denies, extended)
			}
		}
	}

	return denies
}

// extend restates a local deny under key. own holds the peer's intentions with the same key, which take precedence while they last.
// It reports false if they never expire.
func (p Peer) extend(deny keyed, key intentions.Key, own []intentions.Intention) (Deny, bool) {
	var starts time.Time

	if key.Rank() >= deny.key.Rank() { // otherwise, the deny's source is a label, which outranks the peer's "ns/*"
		for _, i := range own {
			end := i.End()
			if end == nil {
				return Deny{}, false
			}
			if end.After(starts) {
				starts = *end
			}
		}
	}

	extended := intentions.Intention{
		Source: key.SourceString(), Destination: key.DestinationString(), Action: intentions.Deny, Expires: deny.Expires,
	}
	if !starts.IsZero() && !p.NoTemporary {
		// A call must satisfy all intentions that tie, so this leaves the decision to the peer's own intention until it expires.
		extended.Temporary = []intentions.Temporary{{Action: intentions.Allow, Expires: starts}}
	}

	return Deny{From: deny.key, Key: key, Intention: extended}, true
}

// sourcesOf returns the source of a key, or the services of its label.
func sourcesOf(key intentions.Key, labels map[string][]string) []catalog.Name {
	if key.Label() == "" {
		return []catalog.Name{pairOf(key).source}
	}

	var sources []catalog.Name
	for _, service := range labels[key.Label()] {
		if member, err := intentions.ParseKey(service, wildcard); err == nil { // labels are validated
			sources = append(sources, pairOf(member).source)
		}
	}
	slices.SortFunc(sources, catalog.Name.Compare)

	return slices.Compact(sources)
}

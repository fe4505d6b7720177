// Package datacenter relates the decisions for local callers to the decisions for the same callers in a peer mesh that is a datacenter.
//
// In Consul, an intention applies to callers from every datacenter. Here, only a deny extends to them; see Peer.Denies. For anything
// else, each datacenter's callers need their own copy, which can drift, so this package also compares the two.
// Only enforced intentions count. Conditions are compared as written, so two rule lists with the same effect may still differ.
package datacenter

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
)

// Input is what a comparison with one peer mesh depends on.
type Input struct {
	Peer Peer
	// Intentions holds all of the mesh's intentions. Keys must be relative to its trust domain; see intentions.Key.In.
	Intentions map[intentions.Key]intentions.Intention
	// Labels maps each service label to its services.
	Labels map[string][]string
	// Exported reports what the peer can call. The name "*" covers the services of a namespace that have no entry of their own.
	Exported map[catalog.Name]bool
	Now      time.Time
}

// An Outcome summarizes a decision.
type Outcome string

// The outcomes.
const (
	Allowed Outcome = "allowed"
	Denied  Outcome = "denied"
	// Restricted means that the decision depends on ports, HTTP rules or a JWT.
	Restricted Outcome = "restricted"
)

// A Difference is a caller and a destination for which the local and remote decisions differ. Either can be a wildcard.
type Difference struct {
	// Key names the peer's caller and the destination. An intention with this key need not exist.
	Key           intentions.Key
	Local, Remote Outcome
	// AfterExpiry means that the decisions agree now, and differ once a temporary intention has expired.
	AfterExpiry bool
}

// Open reports whether the peer's caller may be able to make calls that the local one can't.
func (d Difference) Open() bool { return d.Remote != Denied && d.Local != Allowed }

// LocalKey is like Key, but names the local caller.
func (d Difference) LocalKey() intentions.Key {
	key := d.Key
	key.SourceTrustDomain = ""

	return key
}

// Differences returns the differences for exported destinations, widest first. Each is reported once, for the widest caller and
// destination that the same intentions decide.
func Differences(in Input) []Difference {
	c := newComparison(in)
	found := map[pair]Difference{}

	for _, m := range c.moments() {
		for _, p := range c.differing(m) {
			found[p] = Difference{
				Key:         c.Peer.key(p),
				Local:       c.local(p, m.at).outcome(),
				Remote:      c.remote(p, m.at).outcome(),
				AfterExpiry: m.at.After(in.Now),
			}
		}
	}

	var all []Difference
	for _, p := range slices.SortedFunc(maps.Keys(found), widestFirst) {
		all = append(all, found[p])
	}

	return all
}

// A comparison decides calls for both sides, with the code that the proxies use.
type comparison struct {
	Input
	facts intentions.Facts
	// members holds the services of each label that an intention uses.
	members map[string]map[catalog.Name]bool
	// byDestination holds the enforced intentions of both sides.
	byDestination map[catalog.Name]map[intentions.Key]intentions.Intention
	policies      map[catalog.Name]*intentions.Policy
}

func newComparison(in Input) *comparison {
	c := &comparison{
		Input: in,
		facts: intentions.Facts{
			Labels: map[string][]string{},
			Peers:  map[string]intentions.Peer{in.Peer.Name: {TrustDomain: remoteDomain, Exported: true}},
		},
		members:       map[string]map[catalog.Name]bool{},
		byDestination: map[catalog.Name]map[intentions.Key]intentions.Intention{},
		policies:      map[catalog.Name]*intentions.Policy{},
	}

	for key, intention := range in.Intentions {
		if enforced, ok := intention.Enforced(); ok && (key.SourceTrustDomain == "" || in.Peer.names(key)) {
			c.set(key, &enforced)
		}

		if label := key.Label(); label != "" && c.members[label] == nil {
			c.facts.Labels[label], c.members[label] = in.Labels[label], map[catalog.Name]bool{}
			for _, service := range sourcesOf(key, in.Labels) {
				c.members[label][service] = true
			}
		}
	}

	return c
}

// set adds or replaces an intention, or removes it if i is nil.
func (c *comparison) set(key intentions.Key, i *intentions.Intention) {
	destination := pairOf(key).destination
	if destination.Name == wildcard {
		clear(c.policies)
	}
	delete(c.policies, destination)

	if i == nil {
		delete(c.byDestination[destination], key)
		return
	}

	// Spell each source so that it doesn't depend on the real trust domains.
	respelled := *i
	respelled.Source = key.SourceString()
	if key.SourceTrustDomain != "" {
		respelled.Source = c.Peer.key(pairOf(key)).SourceString()
	}

	if c.byDestination[destination] == nil {
		c.byDestination[destination] = map[intentions.Key]intentions.Intention{}
	}
	c.byDestination[destination][key] = respelled
}

// A moment is a time at which the decisions for a destination may change.
type moment struct {
	at          time.Time
	destination catalog.Name
}

// moments returns the present and every later expiry, latest first, so that the earliest difference takes precedence.
func (c *comparison) moments() []moment {
	all := []moment{{c.Now, everything()}}

	for destination, written := range c.byDestination {
		for _, intention := range written {
			for _, phase := range intention.Phases() {
				if phase.Expires != nil && phase.Expires.After(c.Now) {
					all = append(all, moment{phase.Expires.UTC(), destination})
				}
			}
		}
	}
	slices.SortFunc(all, func(a, b moment) int { return cmp.Or(b.at.Compare(a.at), a.destination.Compare(b.destination)) })

	return slices.Compact(all)
}

// differing returns the pairs at which a difference starts. It may repeat a pair.
func (c *comparison) differing(m moment) []pair {
	return slices.DeleteFunc(c.candidates(m), func(p pair) bool { return !c.differs(p, m.at) || c.origin(p, m.at) != p })
}

// candidates returns the pairs at which a difference can start: each intention's pair, and the intersections of two intentions.
func (c *comparison) candidates(m moment) []pair {
	sources := map[catalog.Name][]catalog.Name{}
	var written []pair

	for destination, byKey := range c.byDestination {
		if !covers(m.destination, destination) && !covers(destination, m.destination) {
			continue
		}

		for key := range byKey {
			for _, source := range sourcesOf(key, c.Labels) {
				sources[destination] = append(sources[destination], source)
				written = append(written, pair{source, destination})
			}
		}
	}

	all := slices.Clone(written)

	for _, p := range written {
		// A wildcard source that both sides have hides the intentions for wider destinations.
		if p.source.Name != wildcard || c.local(p, m.at).scope == c.remote(p, m.at).scope {
			continue
		}

		for _, wider := range patterns(p.destination)[1:] {
			for _, source := range sources[wider] {
				if source != p.source && covers(p.source, source) {
					all = append(all, pair{source, p.destination})
				}
			}
		}
	}

	return all
}

// origin returns the widest pair that the same intentions decide as p.
func (c *comparison) origin(p pair, at time.Time) pair {
	return c.local(p, at).scope.intersect(c.remote(p, at).scope)
}

// differs reports whether the decisions for p differ, and apply to an exported service.
func (c *comparison) differs(p pair, at time.Time) bool {
	local, remote := c.local(p, at), c.remote(p, at)
	if local.terms == remote.terms {
		return false
	}

	if p.destination.Name != wildcard {
		exported, ok := c.Exported[p.destination]
		return exported || !ok && c.Exported[catalog.Name{Namespace: p.destination.Namespace, Name: wildcard}]
	}

	for service, exported := range c.Exported {
		if !exported || !covers(p.destination, service) {
			continue
		}

		call := pair{p.source, service}
		if c.local(call, at).scope == local.scope && c.remote(call, at).scope == remote.scope {
			return true
		}
	}

	return false
}

func widestFirst(a, b pair) int {
	return cmp.Or(
		cmp.Compare(len(patterns(a.destination)), len(patterns(b.destination))),
		cmp.Compare(len(patterns(a.source)), len(patterns(b.source))),
		cmp.Compare(a.destination.Namespace, b.destination.Namespace), cmp.Compare(a.destination.Name, b.destination.Name),
		cmp.Compare(a.source.Namespace, b.source.Namespace), cmp.Compare(a.source.Name, b.source.Name),
	)
}

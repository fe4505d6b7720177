package resource

import (
	"cmp"
	"fmt"
	"iter"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/abbrev"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

const (
	// unnamed stands for the services or namespaces that a wildcard matches and no intention names. No namespace can
	// have this name.
	unnamed = "unnamed" + state.DeletedMark
	// maxLabelMembers is how many of a label's services a note lists.
	maxLabelMembers = 20
)

// A CallFilter selects calls by source and destination.
type CallFilter struct {
	intentions.Key

	// AnySource ignores the key's source. Unlike "*", it includes the callers in other meshes.
	AnySource bool
}

// ApplicableIntentions returns the intentions that match any of the selected calls, in order of precedence. It asks the
// compiled policies, as proxies do, which of them decide.
func (r *Registry) ApplicableIntentions(s *state.Snapshot, caller Caller, filter CallFilter) (client.ApplicableIntentions, error) {
	search := intentionSearch{
		snapshot: s, caller: caller, filter: filter, trustDomain: r.cfg.TrustDomain, now: r.cfg.Now(),
		matches: map[intentions.Key]*intentionMatch{},
		// A caller that can read neither side must not learn whether anything is hidden.
		hidden: !caller.may(acl.Read, acl.Intention, scopeOfIntention(filter.Key)),
	}

	for _, destination := range search.destinations() {
		search.visit(destination)
	}
	search.noteObserveMode()

	out := client.ApplicableIntentions{Position: s.Position(), Items: []client.ApplicableIntention{}, Notes: search.notes}

	for _, match := range slices.SortedFunc(maps.Values(search.matches), byPrecedence) {
		item, err := r.Collection(client.KindIntention).Get(s, client.IntentionRef(match.key))
		if err != nil {
			return out, err
		}

		out.Items = append(out.Items, client.ApplicableIntention{Item: *item, State: match.state, Note: strings.Join(match.notes, "; ")})
	}

	if out.Incomplete = search.hidden; out.Incomplete {
		out.Notes = append(out.Notes, "the list may be incomplete, because you are not allowed to read every intention that could apply")
	}

	return out, nil
}

// An intentionMatch is a stored intention that matches some of the selected calls.
type intentionMatch struct {
	key    intentions.Key
	rank   int
	denies bool
	state  client.IntentionState
	notes  []string
}

// byPrecedence orders intentions as a policy does: the most specific first and, in a tie, a deny.
func byPrecedence(a, b *intentionMatch) int {
	switch {
	case a.rank != b.rank:
		return cmp.Compare(b.rank, a.rank)
	case a.denies && !b.denies:
		return -1
	case b.denies && !a.denies:
		return 1
	default:
		return cmp.Compare(a.key.String(), b.key.String())
	}
}

// An intentionSearch collects the result of one query.
type intentionSearch struct {
	snapshot    *state.Snapshot
	caller      Caller
	filter      CallFilter
	trustDomain string
	now         time.Time

	matches map[intentions.Key]*intentionMatch
	notes   []string
	hidden  bool
}

// destinations returns the services and wildcards, within the filter, that have intentions of their own.
func (q *intentionSearch) destinations() []catalog.Name {
	asked := destinationPattern(q.filter.Key)
	if asked.Name != "*" {
		return []catalog.Name{asked}
	}

	found := map[catalog.Name]bool{asked: true}
	for key := range q.candidates() {
		if destination, ok := intersect(asked, destinationPattern(key)); ok {
			found[destination] = true
		}
	}

	return slices.SortedFunc(maps.Keys(found), func(a, b catalog.Name) int { return cmp.Compare(a.String(), b.String()) })
}

// candidates yields at least the intentions that match a filter whose destination is a wildcard.
func (q *intentionSearch) candidates() iter.Seq[intentions.Key] {
	if q.filter.AnySource {
		return slices.Values(q.snapshot.IntentionsOverlapping(destinationPattern(q.filter.Key)))
	}

	return q.snapshot.IntentionsFrom(catalog.Name{Namespace: q.filter.SourceNamespace, Name: q.filter.Source})
}

// visit adds the intentions whose overlap with the filter is exactly destination.
func (q *intentionSearch) visit(destination catalog.Name) {
	policy := q.compile(destination)
	if policy.compiled == nil {
		q.noteIfReadable(destination, fmt.Sprintf("an intention for %s can't be read, so all calls are denied", patternText(destination)))
	}

	for _, entry := range policy.entries {
		overlap, _ := intersect(destinationPattern(q.filter.Key), destinationPattern(entry.stored))
		if overlap != destination {
			continue
		}

		sources, selected := q.selectedSources(policy.facts, entry.key)
		switch {
		case !selected:
		case !q.mayRead(entry.stored):
			q.hidden = true
		default:
			q.add(policy, entry, sources)
		}
	}
}

// A policyEntry is an intention as proxies enforce it.
type policyEntry struct {
	key  intentions.Key
	spec intentions.Intention
	// stored is the key of the intention that a user wrote.
	stored intentions.Key
	// derived is set for a deny that the servers add to the stored intention, and explains it.
	derived string
}

// A destinationPolicy is the policy of a service or wildcard, and what it was compiled from.
type destinationPolicy struct {
	entries []policyEntry
	facts   intentions.Facts
	// compiled is nil if the policy denies everything because of an unreadable intention.
	compiled *intentions.Policy
}

// compile is like state.Snapshot.Policy, but accepts a wildcard, and keeps track of each entry's origin.
func (q *intentionSearch) compile(destination catalog.Name) destinationPolicy {
	service := catalog.Name{
		Namespace: strings.Replace(destination.Namespace, "*", unnamed, 1), Name: strings.Replace(destination.Name, "*", unnamed, 1),
	}

	var (
		policy   destinationPolicy
		specs    []intentions.Intention
		previous intentions.Key
	)
	storedKeys := map[intentions.Key]intentions.Key{}

	for key, record := range q.snapshot.IntentionsFor(service) {
		effective, err := record.Value.Key()
		if record.Err != nil || err != nil {
			continue // UnreadableIntentions reports it
		}

		entry := policyEntry{key: effective.In(q.trustDomain), spec: record.Value, stored: key}
		if !q.snapshot.Has(state.Intentions.Path(key)) {
			entry.stored, entry.derived = previous, "also denies the label's services in deleted namespaces"
		}

		previous, storedKeys[entry.key] = key, entry.stored
		policy.entries, specs = append(policy.entries, entry), append(specs, entry.spec)
	}

	asked := intentions.Intention{Source: q.filter.SourceString()}
	policy.facts = state.FactsOf(q.snapshot, service, append(slices.Clip(specs), asked)...)

	if service != destination { // a wildcard applies to those of its services that are exported
		for name, peer := range policy.facts.Peers {
			peer.Exported = true
			policy.facts.Peers[name] = peer
		}
	}

	for _, deny := range q.snapshot.ExtendedDenies(q.trustDomain, policy.facts, specs) {
		entry := policyEntry{
			key: deny.Key, spec: deny.Intention, stored: storedKeys[deny.From], derived: "also denies its source in datacenter " + deny.Key.Peer(),
		}
		policy.entries, specs = append(policy.entries, entry), append(specs, entry.spec)
	}

	for range q.snapshot.UnreadableIntentions(service) {
		return policy
	}

	policy.compiled, _ = policy.facts.Compile(q.trustDomain, service, specs) // nil on error

	return policy
}

// selectedSources returns the callers that both a key and the filter match, and whether to list the key.
func (q *intentionSearch) selectedSources(facts intentions.Facts, key intentions.Key) (sources []catalog.Name, selected bool) {
	own := sourcePatterns(facts, key)
	if q.filter.AnySource || key.SourceString() == q.filter.SourceString() {
		return own, true
	}
	if !facts.Overlap(q.filter.Key, key) {
		return nil, false
	}

	for _, asked := range sourcePatterns(facts, q.filter.Key) {
		for _, source := range own {
			if both, ok := intersect(asked, source); ok {
				sources = append(sources, both)
			}
		}
	}

	return sources, true
}

// add records an entry under its stored intention, which is active if any of its entries is.
func (q *intentionSearch) add(policy destinationPolicy, entry policyEntry, sources []catalog.Name) {
	entryState, reason := q.stateOf(policy, entry, sources)

	match, known := q.matches[entry.stored]
	if !known {
		match = &intentionMatch{key: entry.stored, rank: entry.key.Rank(), denies: entry.spec.At(q.now).DeniesAll(), state: entryState}
		q.matches[entry.stored] = match

		match.addNote(reason)
		match.addNote(q.describeSource(policy.facts, entry))
	}

	if entryState == client.IntentionActive {
		if match.state != entryState {
			match.state, match.notes = entryState, nil
		}

		match.addNote(entry.derived)
	}
}

func (m *intentionMatch) addNote(note string) {
	if note != "" && !slices.Contains(m.notes, note) {
		m.notes = append(m.notes, note)
	}
}

// stateOf returns whether an entry decides the calls of any of sources and, if its spec doesn't show why not, the reason.
func (q *intentionSearch) stateOf(policy destinationPolicy, entry policyEntry, sources []catalog.Name) (client.IntentionState, string) {
	enforced, inForce := entry.spec.Enforced()
	domain, unreachable := q.sourceDomain(policy.facts, entry.key)

	switch {
	case !inForce:
		return client.IntentionObserved, ""
	case enforced.Expired(q.now):
		return client.IntentionExpired, ""
	case policy.compiled == nil:
		return client.IntentionInactive, "all calls are denied"
	case entry.derived == "" && entry.key != entry.stored && !enforced.DeniesAll():
		return client.IntentionInactive, "has no effect"
	case unreachable != "":
		return client.IntentionInactive, "has no effect, because " + unreachable
	case len(sources) == 0:
		return client.IntentionInactive, "matches no service"
	}

	var winner intentions.Key

	for _, source := range sources {
		deciders := policy.compiled.Deciders(spiffe.Service(domain, source.Namespace, source.Name), q.now)
		if slices.ContainsFunc(deciders, intentions.Intention.DeniesAll) { // a deny wins a tie
			deciders = slices.DeleteFunc(deciders, func(i intentions.Intention) bool { return !i.DeniesAll() })
		}

		for _, decider := range deciders {
			key, _ := decider.Key() // it has compiled
			if winner = key.In(q.trustDomain); winner == entry.key {
				return client.IntentionActive, ""
			}
		}
	}

	index := slices.IndexFunc(policy.entries, func(other policyEntry) bool { return other.key == winner })
	if index < 0 || len(sources) > 1 || !q.mayRead(policy.entries[index].stored) {
		return client.IntentionOverridden, "overridden"
	}

	return client.IntentionOverridden, "overridden by " + policy.entries[index].stored.String()
}

// sourceDomain returns the trust domain of a key's source, or the reason why its services can't reach the destination.
func (q *intentionSearch) sourceDomain(facts intentions.Facts, key intentions.Key) (domain, unreachable string) {
	for name, peer := range facts.Peers {
		switch {
		case key.SourceTrustDomain == "" || name != key.Peer() && peer.TrustDomain != key.SourceTrustDomain:
		case peer.TrustDomain == "":
			return "", "the source's mesh is not paired"
		case !peer.Exported:
			return "", "the destination is not exported to the source's mesh"
		default:
			return peer.TrustDomain, ""
		}
	}

	return cmp.Or(key.SourceTrustDomain, q.trustDomain), ""
}

// describeSource lists a label's services, or reports a reference to a deleted resource.
func (q *intentionSearch) describeSource(facts intentions.Facts, entry policyEntry) string {
	broken := slices.ContainsFunc(q.snapshot.Mentions(state.Intentions.Path(entry.stored)), func(m state.Mention) bool { return m.Broken })
	label := entry.key.Label()

	switch {
	case broken && entry.spec.DeniesAll():
		return "refers to a deleted resource, and denies all calls"
	case broken:
		return "refers to a deleted resource"
	case len(facts.Labels[label]) > 0 && q.caller.may(acl.Read, ACLResource(client.KindLabel), NamedScope(label)):
		return "the label has " + abbrev.List(facts.Labels[label], maxLabelMembers)
	default:
		return ""
	}
}

// noteObserveMode adds a note for each namespace that allows the selected calls without an intention.
func (q *intentionSearch) noteObserveMode() {
	if !q.filter.AnySource && q.filter.SourceTrustDomain != "" {
		return // observe mode applies only to this mesh's callers
	}

	for name, namespace := range state.Namespaces.All(q.snapshot) {
		destination, selected := intersect(destinationPattern(q.filter.Key), catalog.Name{Namespace: name, Name: "*"})

		if observe := namespace.Value.Observe; selected && observe != nil && q.now.Before(observe.Until) {
			q.noteIfReadable(destination, fmt.Sprintf("namespace %s is in observe mode until %s, so it also allows this mesh's callers that match no intention",
				name, observe.Until.UTC().Format(time.RFC3339)))
		}
	}
}

// noteIfReadable adds a note about a destination if the caller may read its intentions.
func (q *intentionSearch) noteIfReadable(destination catalog.Name, note string) {
	if q.caller.may(acl.Read, acl.Intention, ServiceScope(destination)) {
		q.notes = append(q.notes, note)
	} else {
		q.hidden = true
	}
}

func (q *intentionSearch) mayRead(key intentions.Key) bool {
	return q.caller.may(acl.Read, acl.Intention, scopeOfIntention(key))
}

func destinationPattern(key intentions.Key) catalog.Name {
	return catalog.Name{Namespace: key.DestinationNamespace, Name: key.Destination}
}

func patternText(pattern catalog.Name) string {
	return intentions.Key{DestinationNamespace: pattern.Namespace, Destination: pattern.Name}.DestinationString()
}

// sourcePatterns returns a key's source, or the services of its label.
func sourcePatterns(facts intentions.Facts, key intentions.Key) []catalog.Name {
	if key.Label() == "" {
		return []catalog.Name{{Namespace: key.SourceNamespace, Name: key.Source}}
	}

	var patterns []catalog.Name

	for _, service := range facts.Labels[key.Label()] {
		if member, err := intentions.ParseKey("*", service); err == nil {
			patterns = append(patterns, destinationPattern(member))
		}
	}

	return patterns
}

// intersect returns the narrower of two service patterns, or false if they have no service in common.
func intersect(a, b catalog.Name) (catalog.Name, bool) {
	covers := func(pattern, other catalog.Name) bool {
		return intentions.Key{DestinationNamespace: pattern.Namespace, Destination: pattern.Name}.CoversDestination(other)
	}

	switch {
	case covers(a, b):
		return b, true
	case covers(b, a):
		return a, true
	default:
		return catalog.Name{}, false
	}
}

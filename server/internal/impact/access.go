package impact

import (
	"cmp"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

// unnamed stands for the destinations of a wildcard that no narrower intention names.
const unnamed = "any-other-name"

type policyKey struct {
	snapshot    *state.Snapshot
	destination catalog.Name
}

type policyCache map[policyKey]*intentions.Policy

// policy returns a destination's compiled intentions. A nil policy denies everything, as on a proxy.
func (a *analysis) policy(s *state.Snapshot, destination catalog.Name) *intentions.Policy {
	key := policyKey{s, destination}
	if _, ok := a.policies[key]; !ok {
		a.policies[key], _ = s.Policy(a.TrustDomain, destination)
	}

	return a.policies[key]
}

func destinationOf(key intentions.Key) catalog.Name {
	return catalog.Name{Namespace: key.DestinationNamespace, Name: key.Destination}
}

// enforced returns what an intention enforces now, without the fields that don't affect calls.
func (a *analysis) enforced(stored *intentions.Intention) (intentions.Intention, bool) {
	if stored == nil || stored.Expired(a.Now) {
		return intentions.Intention{}, false
	}

	intention, ok := stored.At(a.Now).Enforced()
	if !ok {
		return intentions.Intention{}, false
	}

	intention.Reason, intention.Expires, intention.Temporary = "", nil, nil

	return intention, true
}

func (a *analysis) intention(key intentions.Key, old, next *intentions.Intention) {
	was, existed := a.enforced(old)
	would, exists := a.enforced(next)
	if reflect.DeepEqual(was, would) {
		return
	}

	destination := destinationOf(key)
	allowed := a.compareAccess(key, destination)

	if would.AllowsAll() {
		return
	}

	a.scope.access[destination] = true

	// A wildcard or a label can stand for callers that compareAccess didn't try.
	exact := key.Label() == "" && key.Source != wildcard && key.Destination != wildcard
	widened := existed && (was.DeniesAll() || exists && !was.Widens(would))
	if !widened && (allowed || !exact) {
		a.scope.destinations[destination] = true
	}
}

// compareAccess reports what the sources of an intention gain at a destination, and whether any of them had access before.
func (a *analysis) compareAccess(key intentions.Key, destination catalog.Name) (allowed bool) {
	target, shown := destination, intentions.Key{DestinationNamespace: destination.Namespace, Destination: destination.Name}.DestinationString()
	if target.Name == wildcard {
		target.Name = unnamed
	}
	if target.Namespace == wildcard {
		target.Namespace = unnamed
	}

	before, after := a.policy(a.before, target), a.policy(a.after, target)
	visible := a.may(acl.Read, acl.Intention, destination)

	for name, source := range a.sourcesOf(key) {
		was, would := a.grantOf(before, source, target), a.grantOf(after, source, target)
		allowed = allowed || was.some

		switch {
		case !visible || !would.some:
		case !was.some:
			a.gain(name, shown, "lets %s call %s", name, shown)
		case was.needsJWT() && !would.needsJWT():
			a.unprotected(shown, "lets %s call %s without a JWT", name, shown)
		case would.exceeds(was):
			a.gain(name, shown, "allows more calls from %s to %s", name, shown)
		}
	}

	return allowed
}

// sourcesOf returns the identities that an intention's source stands for, before or after the change, by their display names.
func (a *analysis) sourcesOf(key intentions.Key) map[string]spiffe.ID {
	if key.Label() == "" {
		domain := cmp.Or(key.SourceTrustDomain, a.TrustDomain)
		if peer := key.Peer(); peer != "" {
			domain = cmp.Or(state.PeerDomains(a.before)[peer], domain)
		}

		return map[string]spiffe.ID{key.SourceString(): spiffe.Service(domain, key.SourceNamespace, key.Source)}
	}

	sources := map[string]spiffe.ID{}
	readable := a.may(acl.Read, acl.Resource(client.KindLabel), catalog.Name{Name: key.Label()})

	for _, s := range []*state.Snapshot{a.before, a.after} {
		label, _ := state.Labels.Get(s, key.Label())

		for _, member := range label.Value.Services {
			if parsed, err := intentions.ParseKey(member, wildcard); err == nil && readable {
				sources[parsed.SourceString()] = spiffe.Service(a.TrustDomain, parsed.SourceNamespace, parsed.Source)
			}
		}
	}

	if !readable {
		a.doubt("it omits who gains access through a label that you may not read")
	}

	return sources
}

// A grant is the access that the intentions give one source.
type grant struct {
	// some is set if any call may be allowed.
	some bool
	// deciders must all allow a call. There are none in a namespace's observe mode.
	deciders []intentions.Intention
}

func (a *analysis) grantOf(policy *intentions.Policy, source spiffe.ID, destination catalog.Name) grant {
	deciders := policy.Deciders(source, a.Now)
	if len(deciders) == 0 {
		return grant{some: policy.Decide(intentions.Request{Source: source, Destination: destination, Now: a.Now}).Allowed}
	}

	return grant{some: !slices.ContainsFunc(deciders, intentions.Intention.DeniesAll), deciders: deciders}
}

func (g grant) needsJWT() bool {
	return slices.ContainsFunc(g.deciders, func(i intentions.Intention) bool {
		enforced, _ := i.Enforced()
		return len(enforced.Providers()) > 0
	})
}

// exceeds reports whether g may allow a call that old denies.
func (g grant) exceeds(old grant) bool {
	return slices.ContainsFunc(old.deciders, func(limit intentions.Intention) bool {
		stillLimits := func(i intentions.Intention) bool { return !i.Widens(limit) }
		return !limit.AllowsAll() && !slices.ContainsFunc(g.deciders, stillLimits)
	})
}

func (a *analysis) label(name string, old, next *intentions.Label) {
	was, would := orZero(old).Services, orZero(next).Services
	lost, added := loses(was, would), loses(would, was)
	if !lost && !added {
		return
	}

	for key, record := range a.before.IntentionsReferringTo(state.Target{Kind: state.TargetLabel, Name: name}) {
		a.compareAccess(key, destinationOf(key))

		if intention, _ := a.enforced(&record.Value); lost || !intention.AllowsAll() {
			a.scope.destinations[destinationOf(key)], a.scope.access[destinationOf(key)] = true, true
		}
	}
}

func (a *analysis) namespace(name string, old, next *catalog.Namespace) {
	observes := func(n *catalog.Namespace) bool { return n != nil && n.Observe != nil && a.Now.Before(n.Observe.Until) }
	services := catalog.Name{Namespace: name, Name: wildcard}

	switch {
	case observes(old) && !observes(next):
		a.scope.destinations[services], a.scope.access[services] = true, true
	case !observes(old) && observes(next):
		a.unprotected(name+"/*", "lets callers without an intention call %s/* until %s", name, next.Observe.Until.UTC().Format(time.RFC3339))
	}
}

func (a *analysis) jwtProvider(name string, old, next *intentions.JWTProvider) {
	if old == nil {
		return
	}

	was, would := state.JWTIssuer(a.before, name), state.JWTIssuer(a.after, name)
	moved := was.Header != would.Header || was.Cookie != would.Cookie || was.Query != would.Query

	provider := "its JWT provider"
	if a.may(acl.Read, acl.Resource(client.KindJWTProvider), catalog.Name{Name: name}) {
		provider = "JWT provider " + name
	}

	switch {
	case next == nil:
		a.scope.providers[name] = loss{why: provider + " would not exist", certain: true}
	case was.Issuer != would.Issuer:
		a.scope.providers[name] = loss{why: provider + " would require another issuer", certain: true}
	case moved:
		a.scope.providers[name] = loss{why: provider + " would expect tokens elsewhere in a request"}
	case loses(was.Keys, would.Keys), old.JWKSURL != next.JWKSURL:
		a.scope.providers[name] = loss{why: provider + " would trust other keys"}
	default:
		return
	}

	for key, record := range a.before.IntentionsReferringTo(state.Target{Kind: state.TargetProvider, Name: name}) {
		if slices.Contains(record.Value.Providers(), name) {
			a.scope.destinations[destinationOf(key)] = true
		}
	}

	for gateway, record := range state.Gateways.All(a.before) {
		for i := range record.Value.Sites {
			if site := &record.Value.Sites[i]; usesProvider(site, name) {
				a.loseSite(gateway, site, loss{why: a.scope.providers[name].why})
			}
		}
	}
}

func (a *analysis) export(key catalog.Name, old, next *peers.Export) {
	was, would := orZero(old), orZero(next)
	if loses(was.To, would.To) {
		a.scope.destinations[key] = true
	}

	if loses(was.ListTo, would.ListTo) {
		a.doubt("a peer mesh would no longer find the instances of %s, and its direct calls to them aren't recorded", key.Short())
	}

	if !loses(would.To, was.To) {
		return
	}

	for _, service := range a.after.CoveredByExport(key) {
		for intention := range a.after.IntentionsFor(service) {
			if intention.SourceTrustDomain != "" {
				a.compareAccess(intention, service)
			}
		}
	}
}

func (a *analysis) peer(name string, old, next *peers.Peer) {
	domain, paired := state.PeerDomains(a.before)[name]
	if !paired {
		return
	}

	for remote := range a.before.ImportsOf(name) { // its calls need the peering and its gateway
		a.scope.reroute(remote.Service)
	}

	switch {
	case next == nil:
		a.scope.domains[domain] = loss{why: "the peering with " + name + " would end", certain: true}
		a.scope.destinations[everything] = true
	case orZero(old).Datacenter != next.Datacenter: // local denies extend to a datacenter's callers
		a.scope.destinations[everything] = true
	}
}

func (a *analysis) federation(domain string, old, next *catalog.Federation) {
	switch {
	case old == nil:
		a.gain(domain, "", "lets the workloads of %s call the services whose intentions allow them", domain)
		return
	case next == nil:
		a.scope.domains[domain] = loss{why: "trust domain " + domain + " would no longer be trusted", certain: true}
	case old.URL != next.URL, !strings.Contains(next.Bundle, strings.TrimSpace(old.Bundle)):
		a.scope.domains[domain] = loss{why: "trust domain " + domain + " would have other root certificates"}
	default:
		return
	}

	a.scope.destinations[everything] = true
}

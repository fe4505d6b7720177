package intentions

import (
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions/jwt"
)

// A Request is a connection or HTTP request for Policy.Decide to authorize.
type Request struct {
	// Source is the caller's verified identity.
	Source spiffe.ID
	// Destination is the called service. It must match the policy's destination.
	Destination catalog.Name
	// Port is the name of the port that is called.
	Port string
	// Now is compared with the expiry of intentions.
	Now time.Time
	// HTTP is nil for a connection.
	HTTP *HTTPRequest
}

// An HTTPRequest contains the parts of an HTTP request that rules match on.
type HTTPRequest struct {
	Method string
	// Path and Readings are the results of ReadAnyPath. Readings can be nil if the caller forwards only paths
	// returned by NormalizePath or NormalizeTarget.
	Path     string
	Readings *Readings
	// Query is the raw query string, without "?". It is read only to find a token.
	Query string
	// Headers should be a LookalikeLookup. If it is nil, the request has no headers.
	Headers HeaderLookup
	// Bearer can be nil, in which case each condition verifies the token again.
	Bearer *Bearer
	// AnyToken evaluates the request as if it had a token that lets it through. It is for what-if queries where
	// the headers are unknown, and must never be used for real traffic.
	AnyToken bool

	reading *reading // the reading that Path came from
}

// A HeaderLookup gives access to the header fields of a request.
type HeaderLookup interface {
	// HeaderValue returns the value at zero-based index i of the named header, or false if there is none. name is lowercase and
	// must be compared case-insensitively. Each field line is one value, in message order. The value is never modified, and isn't
	// used after Policy.Decide returns. HeaderValue should not allocate.
	HeaderValue(name string, i int) (value []byte, ok bool)
}

// A LookalikeLookup is a HeaderLookup that can also find headers whose names differ only in "_" versus "-".
// Applications that receive headers as CGI-style variables cannot distinguish these (RFC 3875, section
// 4.1.18).
type LookalikeLookup interface {
	HeaderLookup
	// Lookalike is like HeaderValue, but for fields whose names equal name only if "_" is treated as "-".
	Lookalike(name string, i int) (value []byte, ok bool)
}

// A Reason is a code that explains a decision. The values are stable, because they appear in logs, metrics
// and error headers.
type Reason string

// The reasons.
const (
	// ReasonNone is the reason in the zero Decision, which denies.
	ReasonNone Reason = ""
	// ReasonAction: the intention's own action decided.
	ReasonAction Reason = "action"
	// ReasonRule: a rule of the intention decided.
	ReasonRule Reason = "rule"
	// ReasonNoRule: no rule of the intention matched; denied.
	ReasonNoRule Reason = "no-rule-matched"
	// ReasonNoIntention: no intention covers the pair; denied.
	ReasonNoIntention Reason = "no-intention"
	// ReasonExpired: the only intentions that cover the pair have expired;
	// denied. The key names the most specific one.
	ReasonExpired Reason = "expired"
	// ReasonPort: the intention does not cover the port; denied.
	ReasonPort Reason = "port-not-covered"
	// ReasonNotHTTP: the intention has HTTP rules or requires a JWT, and the
	// traffic is not HTTP; denied.
	ReasonNotHTTP Reason = "not-http"
	// ReasonNoPolicy: there is no policy; denied.
	ReasonNoPolicy Reason = "no-policy"
	// ReasonSource: the source is not the identity of a service; denied.
	ReasonSource Reason = "source-not-a-service"
	// ReasonDestination: the policy is for a different destination; denied.
	ReasonDestination Reason = "wrong-destination"
	// ReasonPath: the path of the request is not normalized, or is OpaquePath
	// where rules have paths; denied.
	ReasonPath Reason = "path-not-normalized"
	// ReasonObserved: no intention covers the pair, and the destination's namespace
	// is in observe mode; allowed.
	ReasonObserved Reason = "namespace-observed"
	// ReasonNoToken: the request needs a JWT and has none; denied.
	ReasonNoToken Reason = "jwt-missing"
	// ReasonBadToken: the request's JWT is not valid for this destination; denied.
	ReasonBadToken Reason = "jwt-invalid"
	// ReasonClaims: the request's JWT is valid, but lacks a required claim; denied.
	ReasonClaims Reason = "jwt-claims"
)

// A Decision is the result of authorizing a Request. The zero value denies.
type Decision struct {
	Allowed bool
	// Key identifies the deciding intention, or is zero if there is none.
	Key Key
	// Rule is the index of the deciding rule, or -1. It is meaningful only if Reason is ReasonRule.
	Rule   int
	Reason Reason
	// OnlyDenies is true if the deciding intention has only deny rules, and therefore denies every request.
	OnlyDenies bool
	// ByToken is true if a JWT condition was evaluated. Token is the problem with the token, if that is why the
	// request was denied.
	ByToken bool
	Token   jwt.Problem
	// Read is the interpretation of an ambiguous path that was denied.
	Read string
	// Slashes is the number of leading slashes to strip before forwarding. The path is allowed without them,
	// but with them some applications would treat the next segment as a host.
	Slashes int
}

// A Policy is the compiled set of intentions for one destination. It is immutable and safe for concurrent
// use. A nil Policy and the zero Policy deny everything.
type Policy struct {
	trustDomain string
	destination catalog.Name
	// Each chain lists all entries that cover a source, most specific first. Lookups try exact, then namespaces, then domains.
	exact      map[sourceKey][]*entry
	namespaces map[namespaceKey][]*entry
	domains    map[string][]*entry

	facts Facts
	// shadow is the policy with all observed intentions enforced, or nil if nothing is observed.
	shadow *Policy
	// versions caches the Version of each chain in shadow, keyed by the chain's address.
	versions *sync.Map
}

// In these keys, an empty trust domain means the mesh's own.
type (
	sourceKey    struct{ trustDomain, namespace, name string }
	namespaceKey struct{ trustDomain, namespace string }
)

// An entry is one compiled phase of an intention.
type entry struct {
	key     Key
	rank    int
	action  Action
	rules   []rule
	ports   []string
	starts  time.Time   // when the previous phase expires; zero for the first
	expires time.Time   // zero: never
	token   *tokenMatch // nil if no token is required
	spec    Intention
	sources []catalog.Name // patterns
	domain  string         // the sources' trust domain; empty for the mesh's own
	name    string         // the key as text, if it is observed

	onlyDenies bool // it has rules, but no allow rule
}

// chain returns the entries that cover the source, most specific first.
func (p *Policy) chain(source spiffe.ID) []*entry {
	td := source.TrustDomain
	if td == p.trustDomain {
		td = ""
	}
	if c, ok := p.exact[sourceKey{td, source.Namespace, source.Name}]; ok {
		return c
	}
	if c, ok := p.namespaces[namespaceKey{td, source.Namespace}]; ok {
		return c
	}
	return p.domains[td]
}

// anyResource is the path of a server-wide OPTIONS request. Rules that apply to all paths match it.
const anyResource = "*"

// isService reports whether id is a valid source. The trust domain must be set, because an empty one would be mistaken for the mesh's own.
func isService(id *spiffe.ID) bool {
	return id.Kind == spiffe.KindService && id.TrustDomain != "" && id.Namespace != "" && id.Name != ""
}

// Decide authorizes a request. If the path has several readings, all of them must be allowed. Decide is pure and never blocks.
// It allocates only if the path has several readings, a deny rule with a path is matched against a path with parameters or
// percent-encodings, or a token is new.
func (p *Policy) Decide(r Request) Decision {
	if r.HTTP != nil && r.HTTP.Readings != nil {
		_, d := p.decideReadings(r)
		return d
	}
	_, d := p.decideOne(&r)
	return d
}

// decideReadings calls decideOne for each reading of a path. The returned request has the denied reading, or else the first one.
func (p *Policy) decideReadings(r Request) (Request, Decision) {
	first, d := p.decideEach(r, r.HTTP.Readings.all)
	if !d.Allowed && r.HTTP.Path == OpaquePath && d.Token == jwt.None {
		_, d = p.decideOne(&r) // reject it like any other opaque path
		return r, d
	}
	if d.Allowed || r.HTTP.Readings.slashes == 0 {
		return first, d
	}
	first, d = p.decideEach(r, r.HTTP.Readings.merged)
	if d.Allowed {
		d.Slashes = r.HTTP.Readings.slashes
	}
	return first, d
}

func (p *Policy) decideEach(r Request, readings []reading) (first Request, decision Decision) {
	for i := range readings {
		h := *r.HTTP
		h.Path, h.reading = readings[i].path, &readings[i]
		one := r
		one.HTTP = &h
		_, d := p.decideOne(&one)
		if !d.Allowed {
			if d.Reason == ReasonRule || d.Reason == ReasonNoRule {
				d.Read = h.Path
			}
			return one, d
		}
		if i == 0 {
			first, decision = one, d
		}
		decision.ByToken = decision.ByToken || d.ByToken
	}
	return first, decision
}

// decideOne returns the decision and the entry that made it, or a nil entry if none did.
func (p *Policy) decideOne(r *Request) (*entry, Decision) {
	switch {
	case p == nil || p.destination.IsZero():
		return nil, Decision{Rule: -1, Reason: ReasonNoPolicy}
	case r.Destination != p.destination:
		return nil, Decision{Rule: -1, Reason: ReasonDestination}
	case !isService(&r.Source):
		return nil, Decision{Rule: -1, Reason: ReasonSource}
	case r.HTTP != nil && (r.HTTP.Path == "" || r.HTTP.Path[0] != '/') && r.HTTP.Path != anyResource:
		return nil, Decision{Rule: -1, Reason: ReasonPath}
	}
	none := Decision{Rule: -1, Reason: ReasonNoIntention}
	var decider *entry
	var decision Decision
	for _, e := range p.chain(r.Source) {
		if decider != nil && e.rank < decider.rank {
			break
		}
		if !e.active(r.Now) {
			if none.Reason == ReasonNoIntention {
				none = Decision{Rule: -1, Reason: ReasonExpired, Key: e.key}
			}
			continue
		}
		// On a tie the first deny wins.
		if d := e.decide(r); decider == nil || decision.Allowed && !d.Allowed {
			decider, decision = e, d
		}
	}
	switch {
	case decider != nil:
		return decider, decision
	case none.Reason == ReasonNoIntention && p.lenient(&r.Source) && r.Now.Before(p.facts.ObserveUntil):
		// This doesn't apply after an intention expires: the end of temporary access must not widen access.
		return nil, Decision{Allowed: true, Rule: -1, Reason: ReasonObserved}
	default:
		return nil, none
	}
}

// lenient reports whether the namespace is or was in observe mode for source. Observe mode applies only to callers in the same mesh.
func (p *Policy) lenient(source *spiffe.ID) bool {
	return !p.facts.ObserveUntil.IsZero() && source.TrustDomain == p.trustDomain
}

// active reports whether an entry applies at a time.
func (e *entry) active(now time.Time) bool {
	return (e.expires.IsZero() || now.Before(e.expires)) && (e.starts.IsZero() || !now.Before(e.starts))
}

// Deciders returns the intentions that decide the calls from a source at a time, each as the phase that applies then. There
// are several if they tie, and a call must satisfy all of them. The source's name or namespace can be "*", which stands for
// the services that no narrower intention names.
func (p *Policy) Deciders(source spiffe.ID, now time.Time) []Intention {
	if p == nil {
		return nil
	}
	var all []Intention
	for _, e := range topRank(p.chain(source), now) {
		all = append(all, e.spec)
	}
	return all
}

// topRank returns the most specific entries of a chain that are active at a time.
func topRank(chain []*entry, now time.Time) (top []*entry) {
	for _, e := range chain {
		if len(top) > 0 && e.rank < top[0].rank {
			break
		}
		if e.active(now) {
			top = append(top, e)
		}
	}
	return top
}

// decide returns the decision of one entry that covers the request's source and destination.
func (e *entry) decide(r *Request) Decision {
	if len(e.ports) > 0 && !slices.Contains(e.ports, r.Port) {
		return Decision{Key: e.key, Rule: -1, Reason: ReasonPort}
	}
	if r.HTTP == nil && (len(e.rules) > 0 || e.token != nil) {
		return Decision{Key: e.key, Rule: -1, Reason: ReasonNotHTTP}
	}
	byToken := e.token != nil
	if byToken {
		if problem := e.token.check(r, Allow); problem != jwt.None {
			return e.refuse(problem)
		}
	}
	if len(e.rules) == 0 {
		return Decision{Allowed: e.action == Allow, Key: e.key, Rule: -1, Reason: ReasonAction, ByToken: byToken}
	}
	opaque := r.HTTP.Path == OpaquePath
	var loose loosePath
	lacking := jwt.None // the token problem to report if no rule allows the request
	for i := range e.rules {
		rule := &e.rules[i]
		if rule.mismatch(r.HTTP, &loose) != condNone {
			continue
		}
		if opaque && rule.readsPath() {
			break // it's impossible to tell whether this rule matches
		}
		if rule.token != nil {
			byToken = true
			problem := rule.token.check(r, rule.action)
			if rule.action == Deny && problem == jwt.WrongClaims {
				continue
			}
			if lacking = max(lacking, problem); rule.action == Allow && problem != jwt.None {
				continue
			}
		}
		if rule.action == Deny && lacking != jwt.None {
			break
		}
		return Decision{Allowed: rule.action == Allow, Key: e.key, Rule: i, Reason: ReasonRule, ByToken: byToken}
	}
	if lacking != jwt.None {
		return e.refuse(lacking)
	}
	if opaque && e.readsPaths() {
		return Decision{Key: e.key, Rule: -1, Reason: ReasonPath}
	}
	return Decision{Key: e.key, Rule: -1, Reason: ReasonNoRule, OnlyDenies: e.onlyDenies, ByToken: byToken}
}

// OnlyDenies returns the key of the deciding intention for a source if that intention has only deny rules. This is one reason
// for MayAllow to return false.
func (p *Policy) OnlyDenies(source spiffe.ID) (Key, bool) {
	if p == nil || !isService(&source) {
		return Key{}, false
	}
	if chain := p.chain(source); len(chain) > 0 && chain[0].onlyDenies {
		return chain[0].key, true
	}
	return Key{}, false
}

// MayAllow reports whether any request from source could be allowed, on any port, now or after intentions expire. If it returns
// false, the caller's own proxy can deny the request. Otherwise, only Decide can tell.
func (p *Policy) MayAllow(source spiffe.ID) bool {
	if p == nil || !isService(&source) {
		return false
	}
	chain := p.chain(source)
	if len(chain) == 0 {
		return p.lenient(&source)
	}
	for len(chain) > 0 {
		n := 1
		for n < len(chain) && chain[n].rank == chain[0].rank {
			n++
		}
		rank := chain[:n] // more than one is a tie, in which a deny wins
		chain = chain[n:]
		if slices.ContainsFunc(rank, func(e *entry) bool { return e.starts.IsZero() && e.expires.IsZero() && !e.mayAllow() }) {
			return false
		}
		if slices.ContainsFunc(rank, (*entry).mayAllow) { // this includes the temporary access before any later phase
			return true
		}
		// All of them deny, and all of them expire: then the next rank decides.
	}
	return false
}

func (e *entry) mayAllow() bool {
	if len(e.rules) == 0 {
		return e.action == Allow
	}
	return !e.onlyDenies
}

package intentions

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions/jwt"
)

// A JWTMatch is a condition on the end user's token. The token must be valid, come from the provider, be
// issued for one of the audiences, and match all of the claims.
//
// In a deny rule, the condition also matches requests without a valid token. Otherwise, a client could bypass
// the rule by omitting the token.
type JWTMatch struct {
	// Provider is the name of a JWTProvider.
	Provider string `json:"provider"`
	// Audiences are the accepted values of the aud claim. "*" by itself accepts any audience, or none.
	Audiences []string     `json:"audiences"`
	Claims    []ClaimMatch `json:"claims,omitempty"`
}

// A ClaimMatch is a condition that at least one value of a claim must meet. See jwt.Claims for how names and
// values are represented. Exactly one of Present, Exact, Prefix, Suffix and Regex is set.
type ClaimMatch struct {
	Name    string `json:"name"`
	Present bool   `json:"present,omitzero"`
	Exact   string `json:"exact,omitempty"`
	Prefix  string `json:"prefix,omitempty"`
	Suffix  string `json:"suffix,omitempty"`
	// Regex is an RE2 expression for the whole value, at most MaxRegex long.
	Regex string `json:"regex,omitempty"`
}

const maxAudiences, maxClaims = 16, 16

// asHeader returns the same condition on a header, whose values are compared in the same way.
func (c ClaimMatch) asHeader() HeaderMatch {
	return HeaderMatch{Name: c.Name, Present: c.Present, Exact: c.Exact, Prefix: c.Prefix, Suffix: c.Suffix, Regex: c.Regex}
}

func (m *JWTMatch) validate() error {
	if m == nil {
		return nil
	}
	var p catalog.Problems
	if err := catalog.CheckLabel(m.Provider); err != nil {
		p.Add("provider", "%v; specify the name of a jwt_provider", err)
	}
	if len(m.Audiences) == 0 || len(m.Audiences) > maxAudiences {
		p.Add("audiences", "specify 1 to %d values of the aud claim, so that tokens for other services are rejected, or \"*\" to accept any audience", maxAudiences)
	}
	for n, audience := range m.Audiences {
		at := fmt.Sprintf("audiences[%d]", n)
		checkText(&p, at, audience, maxValue)
		if audience == "" || strings.Contains(audience, wildcard) && !m.anyAudience() {
			p.Add(at, "invalid audience %q: specify an exact audience, or \"*\" by itself to accept any", audience)
		}
	}
	if len(m.Claims) > maxClaims {
		p.Add("claims", "has %d conditions, but at most %d are allowed", len(m.Claims), maxClaims)
	}
	for n, c := range m.Claims {
		var one catalog.Problems
		if checkText(&one, "name", c.Name, maxValue); c.Name == "" {
			one.Add("name", "missing: specify a claim such as \"groups\" or \"realm_access.roles\"")
		}
		if c.asHeader().checkValues(&one) != 1 {
			one.Add("", "specify exactly one of present, exact, prefix, suffix and regex")
		}
		p.Under(fmt.Sprintf("claims[%d]", n), one.Err())
	}
	return p.Err()
}

func (m *JWTMatch) anyAudience() bool { return len(m.Audiences) == 1 && m.Audiences[0] == wildcard }

// String returns the condition in one line, such as `JWT from sso for api, groups exact "ops"`.
func (m *JWTMatch) String() string {
	parts := []string{"JWT from " + m.Provider + " for " + strings.Join(m.Audiences, " or ")}
	for _, c := range m.Claims {
		parts = append(parts, c.asHeader().String())
	}
	return strings.Join(parts, ", ")
}

// Providers returns the sorted names of the JWT providers that the intention refers to.
func (i Intention) Providers() (names []string) {
	if i.JWT != nil {
		names = append(names, i.JWT.Provider)
	}
	for _, r := range i.Rules {
		if r.JWT != nil {
			names = append(names, r.JWT.Provider)
		}
	}
	if i.Observe != nil {
		names = append(names, i.with(*i.Observe).Providers()...)
	}
	for _, t := range i.Temporary {
		names = append(names, Intention{Rules: t.Rules, JWT: t.JWT}.Providers()...)
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// An issuer is a compiled Issuer.
type issuer struct {
	locations tokenLocations
	verifier  *jwt.Verifier
}

// A tokenMatch is a compiled JWTMatch.
type tokenMatch struct {
	issuer issuer
	spec   *JWTMatch
	claims []headerMatch // in the same order as spec.Claims
}

// token compiles a JWT condition, which may be nil. A provider that is missing from the facts has no keys.
func (c *compiler) token(spec *JWTMatch) (*tokenMatch, error) {
	if spec == nil {
		return nil, nil
	}
	if _, ok := c.issuers[spec.Provider]; !ok {
		of := c.facts.Issuers[spec.Provider]
		c.issuers[spec.Provider] = issuer{tokenLocations{cmp.Or(of.Header, fieldAuthorization), of.Cookie, of.Query}, jwt.NewVerifier(of.Issuer, of.Keys, of.ClockSkew.Std())}
	}
	m := &tokenMatch{issuer: c.issuers[spec.Provider], spec: spec}
	for _, claim := range spec.Claims {
		one, err := compileHeader(claim.asHeader())
		if err != nil {
			return nil, err
		}
		m.claims = append(m.claims, one)
	}
	return m, nil
}

// check returns the reason, if any, that the request's token fails the condition in a rule with the given action.
func (m *tokenMatch) check(r *Request, action Action) jwt.Problem {
	switch {
	case r.HTTP.AnyToken && action == Deny:
		return jwt.WrongClaims
	case r.HTTP.AnyToken:
		return jwt.None
	}
	claims, problem := r.HTTP.Bearer.verify(m.issuer, r.HTTP, r.Now)
	if problem != jwt.None {
		return problem
	}
	if !m.spec.anyAudience() && !slices.ContainsFunc(claims["aud"], func(a string) bool { return slices.Contains(m.spec.Audiences, a) }) {
		return jwt.WrongAudience
	}
	for i := range m.claims {
		if !slices.ContainsFunc(claims[m.spec.Claims[i].Name], m.claims[i].metBy) {
			return jwt.WrongClaims
		}
	}
	return jwt.None
}

func (i issuer) verify(h *HTTPRequest, now time.Time, cache *jwt.Cache) (jwt.Claims, jwt.Problem) {
	token, problem := i.locations.find(h)
	if problem != jwt.None {
		return nil, problem
	}
	return i.verifier.Verify(token, now, cache)
}

// A Bearer caches the verification result for one request's token. The token is verified once, as of the
// first decision, no matter how many rules check it or how often the request is re-evaluated. A stream can
// therefore outlive its token, but not the key that signed it.
type Bearer struct {
	// Cache is shared with other requests. It may be nil.
	Cache *jwt.Cache

	mu      sync.Mutex
	at      time.Time
	results []tokenResult
}

type tokenResult struct {
	issuer  issuer
	claims  jwt.Claims
	problem jwt.Problem
}

// maxResults limits the results that a stream accumulates as keys change.
const maxResults = 16

// Reset prepares the Bearer for another request. It must not be called concurrently with a decision that uses b.
func (b *Bearer) Reset() {
	if len(b.results) > 0 {
		clear(b.results)
		b.results = b.results[:0]
	}
}

func (b *Bearer) verify(of issuer, h *HTTPRequest, now time.Time) (jwt.Claims, jwt.Problem) {
	if b == nil {
		return of.verify(h, now, nil)
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, r := range b.results {
		if r.issuer.locations == of.locations && r.issuer.verifier.Equal(of.verifier) {
			return r.claims, r.problem
		}
	}
	switch len(b.results) {
	case 0:
		b.at = now
	case maxResults:
		b.results = slices.Delete(b.results, 0, 1)
	}
	claims, problem := of.verify(h, b.at, b.Cache)
	b.results = append(b.results, tokenResult{of, claims, problem})
	return claims, problem
}

// refuse denies a request because of its token.
func (e *entry) refuse(problem jwt.Problem) Decision {
	d := Decision{Key: e.key, Rule: -1, ByToken: true, Token: problem}
	switch problem {
	case jwt.Missing:
		d.Reason = ReasonNoToken
	case jwt.WrongClaims:
		d.Reason = ReasonClaims
	default:
		d.Reason = ReasonBadToken
	}
	return d
}

package ingress

import (
	"cmp"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/gateway"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy/l7"
)

// Paths and tokens are evaluated by the intentions engine, which accounts for the different ways that applications
// interpret them. placeholder serves as the trust domain, source and destination of those policies.
const placeholder = "edge"

func compilePolicy(issuers map[string]intentions.Issuer, rules ...intentions.Rule) (*intentions.Policy, error) {
	return intentions.Facts{Issuers: issuers}.Compile(placeholder, catalog.Name{Namespace: catalog.DefaultNamespace, Name: placeholder},
		[]intentions.Intention{{Source: placeholder, Destination: placeholder, Rules: rules}})
}

func decide(p *intentions.Policy, r *intentions.HTTPRequest, now time.Time) intentions.Decision {
	return p.Decide(intentions.Request{
		Source:      spiffe.Service(placeholder, catalog.DefaultNamespace, placeholder),
		Destination: catalog.Name{Namespace: catalog.DefaultNamespace, Name: placeholder}, Now: now, HTTP: r,
	})
}

// access is a compiled gateway.Access.
type access struct {
	name        string
	free        *intentions.Policy    // allows the paths that are exempt; nil if there are none
	rewritten   []*intentions.PathSet // its paths after each of Site.groupRewrites
	allow, deny gateway.AddressSet
	rate        traffic.Rate
	users       *users
	token       *intentions.Policy
}

func (s *Site) compileAccess(g, before *Gateway, issuers map[string]intentions.Issuer) (err error) {
	for i, of := range s.Access {
		a := access{name: "access[" + strconv.Itoa(i) + "] of site " + s.Name, allow: of.Allow.Set(), deny: of.Deny.Set(), rate: of.Rate}
		if len(of.Paths)+len(of.Except) > 0 {
			if a.free, err = compilePolicy(nil, exemptPaths(&of)...); err != nil {
				return err
			}
			if a.rewritten, err = s.compileTargets(&of); err != nil {
				return err
			}
		}
		if of.JWT != nil {
			if a.token, err = compilePolicy(issuers, intentions.Rule{Action: intentions.Allow, JWT: of.JWT}); err != nil {
				return err
			}
		}
		if b := of.BasicAuth; b != nil {
			a.users = g.newUsers(cmp.Or(b.Realm, s.Name), b.Users, before)
		}
		s.access = append(s.access, a)
	}
	return nil
}

func exemptPaths(a *gateway.Access) (rules []intentions.Rule) {
	for _, prefix := range a.Except {
		rules = append(rules, intentions.Rule{Action: intentions.Allow, PathPrefix: prefix})
	}
	for _, prefix := range a.Paths {
		rules = append(rules, intentions.Rule{Action: intentions.Deny, PathPrefix: prefix})
	}
	if len(a.Paths) > 0 {
		rules = append(rules, intentions.Rule{Action: intentions.Allow})
	}
	return rules
}

// acceptsOpaque reports whether the site's rules can be applied to an intentions.OpaquePath.
func (s *Site) acceptsOpaque(readings *intentions.Readings) bool {
	return s.Router.RoutesOpaque(readings) && (readings != nil || !slices.ContainsFunc(s.access, func(a access) bool { return a.free != nil }))
}

// bypassesAccessRule reports whether a rewrite makes path identical to another path that an access rule may cover. If /api
// becomes /, the application can't tell /apiadmin from /api/admin, or /api/../api/a from /api/api/a.
func (s *Site) bypassesAccessRule(rule *traffic.Action, path string) bool {
	if rule.Rewrite == nil || rule.Rewrite.PathPrefix == "" {
		return false
	}
	prefix := strings.TrimSuffix(rule.Match.PathPrefix, "/")
	rest := strings.TrimPrefix(path, prefix)
	if splits := rest != "" && rest[0] != '/' && strings.HasSuffix(rule.Rewrite.PathPrefix, "/"); !splits && !strings.Contains(rest, "../") {
		return false
	}
	below := func(p string) bool {
		return len(p) > len(prefix) && p[len(prefix)] == '/' && strings.EqualFold(p[:len(prefix)], prefix)
	}
	return slices.ContainsFunc(s.Access, func(a gateway.Access) bool { return slices.ContainsFunc(a.Paths, below) })
}

// isFor reports whether a applies to any interpretation of the request's path, or of its rewritten forms. p is nil for a TCP session.
func (a *access) isFor(p *paths) bool {
	if a.free == nil || p == nil || !isFree(a.free, p.original) {
		return true
	}
	return slices.ContainsFunc(p.targets, func(t target) bool {
		return !isFree(a.free, t.path) || a.rewritten[t.rewrite] != nil && a.rewritten[t.rewrite].Has(t.path.Path, t.path.Readings)
	})
}

func isFree(free *intentions.Policy, r *intentions.HTTPRequest) bool {
	d := decide(free, r, time.Time{})
	return d.Allowed && d.Slashes == 0
}

func (a *access) denies(client netip.Addr) bool {
	return a.deny.Has(client) || len(a.allow) > 0 && !a.allow.Has(client)
}

// admit checks the address lists and, unless the gateway responds to the request as a CORS preflight, the rate limits.
func (s *Site) admit(g *Gateway, client netip.Addr, key clientKey, p *paths, preflight bool) *Refusal {
	for i := range s.access {
		a := &s.access[i]
		if !a.isFor(p) {
			continue
		}
		if a.denies(client) {
			return refuse(Address, l7.Denied, a.name+" does not allow the client's address")
		}
		if preflight {
			continue
		}
		if wait := g.rates.spend(allowance{key, a.name, a.rate}, ifAllowed); wait > 0 {
			return tooMany(Rate, wait, "exceeded the rate limit in "+a.name)
		}
	}
	return nil
}

func (s *Site) denies(client netip.Addr, p *paths) bool {
	return slices.ContainsFunc(s.access, func(a access) bool { return a.denies(client) && a.isFor(p) })
}

// AdmitSession returns the site for a TCP session, and the cause if the client is rejected.
func (l *Listener) AdmitSession(p *Peer, serverName string) (*Site, Cause) {
	s := l.Site(serverName)
	if s == nil {
		return nil, NoSite
	}
	if refusal := s.admit(l.gateway, p.Address.Addr(), p.key, nil, false); refusal != nil {
		return s, refusal.Cause
	}
	return s, ""
}

// BarsSession reports whether the address lists now reject a session that an earlier spec admitted.
func (l *Listener) BarsSession(p *Peer, serverName string) bool {
	s := l.Site(serverName)
	return s != nil && s.denies(p.Address.Addr(), nil)
}

// Bars is like BarsSession, but for a request. Any goroutine may call it after Admit.
func (l *Listener) Bars(r *Request) bool {
	s := l.Site(r.Host)
	return s != nil && s.denies(r.Client, new(s.pathsOf(r.paths.raw, &intentions.HTTPRequest{Path: r.asked.Path, Readings: r.asked.Readings})))
}

// checkToken validates the bearer token. Its refusals follow RFC 6750, section 3.
func (r *Request) checkToken(a *access) *Refusal {
	d := decide(a.token, &r.asked, time.Now())
	if d.Allowed {
		return nil
	}
	challenge, detail := `Bearer realm="`+r.Site.Name+`"`, a.name+": "+d.Token.String()
	switch d.Reason {
	case intentions.ReasonNoToken:
		return unauthenticated(Token, challenge, detail)
	case intentions.ReasonClaims:
		refusal := refuse(Token, l7.Denied, detail)
		refusal.Challenge = challenge + `, error="insufficient_scope"`
		return refusal
	default:
		return unauthenticated(Token, challenge+`, error="invalid_token"`, detail)
	}
}

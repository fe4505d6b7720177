// Package ingress implements an ingress gateway's handling of external clients. It identifies the client, selects the site, allows or
// rejects the request, and adapts the response. It does no network I/O: proxy/dataplane forwards the requests that it allows.
package ingress

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/gateway"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/intentions/jwt"
)

// A Gateway is a compiled ingress gateway spec. It is safe for concurrent use.
type Gateway struct {
	// Listeners and Sites are in the order of the spec.
	Listeners []*Listener
	Sites     []*Site

	*memory
	name      catalog.Name
	byName    map[string]*Site
	limits    gateway.PerClient // with defaults
	exempt    gateway.AddressSet
	passwords map[string]*password // by hash
}

// memory is the state that survives a spec change.
type memory struct {
	connections, requests counts
	rates                 rates
	tokens                jwt.Cache
	hashing               hashing
	history               history
	handshakes            handshakes
}

// A Listener is one port of a gateway.
type Listener struct {
	gateway.Listener
	// Balancers are the addresses that send a PROXY protocol header.
	Balancers gateway.AddressSet

	gateway  *Gateway
	trusted  gateway.AddressSet
	sites    map[string]*Site // by host; wildcards are stored without the "*"
	prefixed map[string]*Site // by what precedes gateway.AnyIngressDomain
	versions []*version       // by Site.ID; nil for the sites of other listeners
}

// A Site is a virtual host: the routes and settings for a set of hostnames.
type Site struct {
	*gateway.Site
	// ID is its index in Gateway.Sites.
	ID int
	// Router is compiled from gateway.Site.AllRules. Its last action means "not found", and its targets keep their ports as written.
	Router *traffic.Router

	confined      []*intentions.Policy // by Action.ID: allows the rule's paths; nil allows all
	groupRewrites []*traffic.Action    // see paths
	access        []access
	httpsOnly     bool
	httpsPort     string // suffix to append to a host, such as ":8443"
	hsts          []byte
	cors          *cors
}

// New compiles a valid spec. If before is not nil, the new gateway inherits its per-client state.
func New(spec gateway.Gateway, issuers map[string]intentions.Issuer, before *Gateway) (*Gateway, error) {
	if before == nil {
		before = &Gateway{memory: &memory{}}
	}
	g := &Gateway{memory: before.memory, limits: withDefaults(spec.PerClient), exempt: spec.PerClient.Exempt.Set(), passwords: map[string]*password{}}
	g.name, g.byName = spec.Ref(), map[string]*Site{}
	var others []traffic.Other
	for _, u := range spec.Upstreams() {
		others = append(others, traffic.Other{Peer: u.Peer(), Service: u.Ref(), Port: u.Port})
	}
	for i := range spec.Sites {
		s := newSite(&spec, i)
		if err := cmp.Or(s.compileRules(spec.Ref(), others), s.compileAccess(g, before, issuers)); err != nil {
			return nil, fmt.Errorf("site %s: %w", s.Name, err)
		}
		g.Sites = append(g.Sites, s)
		g.byName[s.Name] = s
	}
	for _, of := range spec.Listeners {
		l := &Listener{Listener: of, Balancers: of.ProxyProtocolFrom.Set(), gateway: g, trusted: of.TrustedProxies.Set(), sites: map[string]*Site{}, prefixed: map[string]*Site{}}
		for _, s := range g.Sites {
			for _, host := range s.Names() {
				if !s.On(&of) {
					continue
				}
				if name, ok := strings.CutSuffix(host, gateway.AnyIngressDomain); ok {
					l.prefixed[name] = s
				}
				l.sites[strings.TrimPrefix(host, "*")] = s
			}
		}
		l.bindVersions(before, issuers)
		g.Listeners = append(g.Listeners, l)
	}
	return g, nil
}

func newSite(spec *gateway.Gateway, i int) *Site {
	const usualPort = 443
	s := &Site{Site: &spec.Sites[i], ID: i}
	var ports []uint16
	for _, l := range spec.Listeners {
		if l.Protocol == gateway.HTTPS && s.On(&l) {
			ports = append(ports, cmp.Or(l.PublicPort, l.Port))
		}
	}
	if s.httpsOnly = len(ports) > 0 && !s.AllowHTTP; s.httpsOnly && !slices.Contains(ports, usualPort) {
		s.httpsPort = ":" + strconv.Itoa(int(slices.Min(ports)))
	}
	if h := s.HSTS; h != nil {
		s.hsts = fmt.Appendf(nil, "max-age=%d", cmp.Or(h.MaxAge, new(gateway.Year)).Std()/time.Second)
		if h.IncludeSubdomains {
			s.hsts = append(s.hsts, "; includeSubDomains"...)
		}
		if h.Preload {
			s.hsts = append(s.hsts, "; preload"...)
		}
	}
	if s.CORS != nil {
		s.cors = newCORS(s.CORS, s.GRPCWeb)
	}
	return s
}

func (s *Site) compileRules(own catalog.Name, others []traffic.Other) (err error) {
	if s.Router, err = traffic.Compile(own, "", traffic.Plan{Source: own, Rules: s.AllRules(), Others: others}); err != nil {
		return err
	}
	s.groupRewrites = s.findGroupRewrites()
	s.confined = make([]*intentions.Policy, len(s.Router.Actions))
	for i, a := range s.Router.Actions {
		if rule, ok := a.Match.PathRule(); ok {
			if s.confined[i], err = compilePolicy(nil, rule); err != nil {
				return err
			}
		}
	}
	return nil
}

// Site returns the site for a lowercase host, or nil.
func (l *Listener) Site(host string) *Site {
	for rest := host; rest != ""; {
		if s := l.sites[rest]; s != nil {
			return s
		}
		dot := strings.IndexByte(rest[1:], '.')
		if dot < 0 {
			break
		}
		rest = rest[1+dot:]
	}
	if name, _, ok := strings.Cut(host, ".ingress."); ok && l.prefixed[name] != nil {
		return l.prefixed[name]
	}
	return l.sites[""]
}

// HandshakeSite returns the site that a failed TLS handshake counts for, or nil if the client named none.
func (l *Listener) HandshakeSite(serverName string) *Site {
	if serverName == "" {
		return nil
	}

	return l.Site(serverName)
}

// Serves reports whether the listener still serves a host with a site from an earlier spec. A site with another name counts if it has the
// same destinations, so that a rename doesn't close sessions.
func (l *Listener) Serves(host string, was *Site) bool {
	s := l.Site(host)
	return s != nil && (s.Name == was.Name || slices.Equal(s.Router.Targets, was.Router.Targets))
}

package state

import (
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/gateway"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/acl"
)

// A Target is a resource that others refer to by name, and whose name can pass to another owner.
// A reference to a service has the service's namespace as its target: namespaces are what teams own.
type Target struct {
	Kind Kind   `json:"kind"`
	Name string `json:"name"`
}

// The kinds of targets. They equal the kinds of their tables.
const (
	TargetNamespace Kind = "namespace"
	TargetLabel     Kind = "label"
	TargetProvider  Kind = "jwt-provider"
	TargetPeer      Kind = "peer"
	TargetPolicy    Kind = "policy"
)

// String returns the target as users write it, such as "jwt_provider sso".
func (t Target) String() string { return t.Kind.Public() + " " + t.Name }

// Public returns the kind's name in manifests and access policies.
func (k Kind) Public() string { return strings.ReplaceAll(string(k), "-", "_") }

// A renamer is called for each reference in a spec, and returns the name to use instead. Listing
// references and disabling them share this one walk, so they can't disagree. A spec is only
// written to if a name changes.
type renamer func(Target) string

// walk visits all references of a spec, given as a pointer. This is the complete list of
// references between resources, except for the local services in routes and failover lists: those
// require write access to the service, and prevent its deletion.
func (r renamer) walk(key, spec any) {
	switch v := spec.(type) {
	case *intentions.Intention:
		k, _ := key.(intentions.Key)
		r.source(k, v)
		r.tokens(v.JWT, v.Rules)
		if v.Observe != nil {
			r.tokens(v.Observe.JWT, v.Observe.Rules)
		}
		for _, t := range v.Temporary {
			r.tokens(t.JWT, t.Rules)
		}
	case *intentions.Label:
		r.services(v.Services)
	case *catalog.Node:
		r.services(v.Services)
	case *ForgottenNode:
		r.services(v.Node.Services)
	case *acl.JoinToken:
		r.services(v.Services)
	case *catalog.JoinRule:
		r.name(TargetNamespace, &v.Namespace)
		r.services(v.Services)
		if v.Login != nil {
			r.names(TargetNamespace, v.Login.Namespaces)
			r.names(TargetPolicy, v.Login.Policies)
		}
	case *catalog.Policy:
		for i := range v.Rules {
			r.name(TargetNamespace, &v.Rules[i].Namespace)
		}
	case *catalog.Role:
		r.names(TargetPolicy, v.Policies)
	case *peers.Export:
		r.names(TargetPeer, v.To)
		r.names(TargetPeer, v.ListTo)
	case *traffic.ServicePolicy:
		r.servicePolicy(v)
	case *traffic.Route:
		r.route(v)
	case *catalog.Adoption:
		r.services(v.Gateways)
	case *gateway.Gateway:
		for i := range v.Sites {
			r.site(&v.Sites[i])
		}
	}
}

// name skips wildcards, claim templates and the default namespace, none of which can be deleted.
func (r renamer) name(kind Kind, name *string) {
	if *name == "" || strings.ContainsAny(*name, "*{") || kind == TargetNamespace && *name == catalog.DefaultNamespace {
		return
	}
	if to := r(Target{kind, *name}); to != *name {
		*name = to
	}
}

func (r renamer) names(kind Kind, names []string) {
	for i := range names {
		r.name(kind, &names[i])
	}
}

// service visits the namespace in "ns/web" or "ns/*".
func (r renamer) service(pattern *string) {
	namespace, rest, qualified := strings.Cut(*pattern, "/")
	if to := namespace; qualified {
		if r.name(TargetNamespace, &to); to != namespace {
			*pattern = to + "/" + rest
		}
	}
}

func (r renamer) services(patterns []string) {
	for i := range patterns {
		r.service(&patterns[i])
	}
}

// source reads the key, because a source may spell out the mesh's own trust domain.
func (r renamer) source(key intentions.Key, i *intentions.Intention) {
	to := key
	switch peer := key.Peer(); {
	case peer != "":
		r.name(TargetPeer, &peer)
		to.SourceTrustDomain = peer + ":"
	case key.Label() != "":
		r.name(TargetLabel, &to.Source)
	case key.SourceTrustDomain == "":
		r.name(TargetNamespace, &to.SourceNamespace)
	}
	if to != key {
		i.Source = to.SourceString()
	}
}

func (r renamer) token(match *intentions.JWTMatch) {
	if match != nil {
		r.name(TargetProvider, &match.Provider)
	}
}

func (r renamer) tokens(match *intentions.JWTMatch, rules []intentions.Rule) {
	r.token(match)
	for _, rule := range rules {
		r.token(rule.JWT)
	}
}

func (r renamer) servicePolicy(p *traffic.ServicePolicy) {
	if p.ExtAuthz != nil {
		r.service(&p.ExtAuthz.Service)
	}
	if p.RateLimitService != nil {
		r.service(&p.RateLimitService.Service)
	}
	failover := func(f *traffic.PeerFailover) {
		if f != nil {
			r.names(TargetPeer, f.Peers)
		}
	}
	r.names(TargetPeer, p.RolePeers)
	failover(p.PeerFailover)
	for _, port := range p.Ports {
		failover(port.PeerFailover)
	}
}

// backend visits the peer mesh in "site-b:ns/web", whose namespace isn't this mesh's, or else the namespace.
func (r renamer) backend(name *string) {
	peer, service := catalog.CutPeer(*name)
	if to := peer; peer == "" {
		r.service(name)
	} else if r.name(TargetPeer, &to); to != peer {
		*name = catalog.WithPeer(to, service)
	}
}

func (r renamer) route(route *traffic.Route) {
	for _, rule := range route.Rules {
		for i, d := range rule.To {
			if d.Peer() != "" {
				r.backend(&rule.To[i].Service)
			}
		}
	}
}

func (r renamer) site(s *gateway.Site) {
	r.backend(&s.Service)
	for _, rule := range s.Rules {
		for i := range rule.To {
			r.backend(&rule.To[i].Service)
		}
		if rule.Mirror != nil {
			r.service(&rule.Mirror.Service)
		}
	}
	for _, access := range s.Access {
		r.token(access.JWT)
	}
}

package dataplane

import (
	"crypto/tls"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy/internal/link"
)

// This file serves Traefik, which calls the mesh port as it would call a Consul sidecar. Its SNI names a service rather than
// an instance, it relays the headers of untrusted clients, and it doesn't retry.

// consulDrainDelay is how long a connection to an instance that has left its consulRoute can end cleanly with its next response.
// After that, it is closed when idle.
const consulDrainDelay = time.Second

// consulRoute is a service's local instances under one proxy.Inbound.ConsulName.
type consulRoute struct {
	service spiffe.ID
	leaf    *ca.ConsulLeaf  // nil if there is none
	ports   []*inboundRoute // never empty
}

// consulCaller is the state of a connection that used a consulRoute.
type consulCaller struct {
	name        string
	declaredTCP bool
	draining    bool // guarded by connection.mu
}

// compileConsulRoutes groups the snapshot's inbounds by Consul name. It omits a name that doesn't identify exactly one service.
func compileConsulRoutes(s *snapshot) map[string]*consulRoute {
	routes := map[string]*consulRoute{}

	var ambiguous []string

	for i := range s.config.Inbounds {
		in := &s.config.Inbounds[i]
		if in.ConsulName == "" {
			continue
		}

		route := routes[in.ConsulName]
		if route == nil {
			route = &consulRoute{service: in.Service, leaf: consulLeaf(s.leaves[in.Service], in.ConsulName)}
			routes[in.ConsulName] = route
		}

		if route.service != in.Service || s.inbounds[in.ConsulName] != nil {
			ambiguous = append(ambiguous, in.ConsulName)
		}

		route.ports = append(route.ports, s.inbounds[in.ServerName])
	}

	for _, name := range ambiguous {
		delete(routes, name)
	}

	return routes
}

func consulLeaf(carrier *ca.Leaf, serverName string) *ca.ConsulLeaf {
	if carrier == nil {
		return nil
	}

	for _, leaf := range carrier.Consul() {
		if leaf.ID().ServerName() == serverName {
			return leaf
		}
	}

	return nil
}

// consulRoute returns the route for a client's SNI, or nil.
func (s *snapshot) consulRoute(serverName string) *consulRoute {
	return s.consulRoutes[strings.ToLower(serverName)]
}

func (r *consulRoute) certificate(*tls.ClientHelloInfo) (*tls.Certificate, error) {
	if r.leaf == nil {
		return nil, &noLeafError{id: r.service}
	}

	return r.leaf.TLS(), nil
}

// protocols returns the ALPN protocols in order of preference. Traefik always offers h2, whatever the application supports.
func (r *consulRoute) protocols() []string {
	if slices.ContainsFunc(r.ports, func(port *inboundRoute) bool { return port.appVersion(v1) == v1 }) {
		return []string{link.HTTP1, link.HTTP2}
	}

	return []string{link.HTTP2, link.HTTP1}
}

// resolveConsulName picks an instance for a completed handshake that used a Consul name. It changes cs to the server name and the
// protocol that a proxy would have sent. It returns nil for other handshakes.
func resolveConsulName(cs *tls.ConnectionState, begun, current *snapshot) *consulCaller {
	route := begun.consulRoute(cs.ServerName)
	if route == nil {
		return nil
	}

	// The client has verified this service's certificate, so it must not reach another one.
	newer := current.consulRoute(cs.ServerName)
	if newer != nil && newer.service == route.service {
		route = newer
	}

	port := route.ports[rand.N(len(route.ports))] //nolint:gosec // spreads load
	caller := &consulCaller{name: cs.ServerName, declaredTCP: port.declaredTCP}

	cs.ServerName = port.ServerName
	if cs.NegotiatedProtocol == "" {
		source, _ := ca.PeerID(*cs) // the zero ID is denied
		cs.NegotiatedProtocol = port.defaultProtocol(source)
	}

	return caller
}

// defaultProtocol returns the protocol of a client without ALPN, which is either a TCP router or an HTTP upgrade such as WebSocket.
// Only a port that is declared as TCP, and that has no HTTP rules for the caller, gets a TCP session, which serveSession inspects.
func (in *inboundRoute) defaultProtocol(source spiffe.ID) string {
	decision := in.policy.Decide(intentions.Request{Source: source, Destination: in.destination, Port: in.Port, Now: time.Now()})
	refusal, _ := in.refusesSession()

	if in.declaredTCP && decision.Reason != intentions.ReasonNotHTTP && refusal == "" {
		return link.TCP
	}

	return link.HTTP1
}

// reviewConsulCaller drains an HTTP connection whose instance no longer takes Traefik's calls. Traefik would keep using it, because
// the host's other instances have the same address. c.mu must be held.
func reviewConsulCaller(c *connection, s *snapshot) {
	if c.consul == nil || c.consul.draining {
		return
	}

	route := s.consulRoute(c.consul.name)
	if route != nil && slices.ContainsFunc(route.ports, func(port *inboundRoute) bool { return port.ServerName == c.name }) {
		return
	}

	c.consul.draining = true
	retire(c.http)
	time.AfterFunc(consulDrainDelay, c.drain)
}

package gateway

import (
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
)

// Imports returns the peer meshes' services in Upstreams, once each and without a port.
func (g Gateway) Imports() (all []catalog.Upstream) {
	for _, u := range g.Upstreams() {
		if u = (catalog.Upstream{Service: catalog.WithPeer(u.Peer(), u.Ref().Short())}); u.Peer() != "" && !slices.Contains(all, u) {
			all = append(all, u)
		}
	}
	return all
}

func inPeer(b traffic.Backend) bool { return b.Peer() != "" }

// peerBackends checks a rule's use of peer meshes, and then strips their names so that the rule can be validated like a route's.
func (c *checker) peerBackends(at string, r *traffic.Rule) {
	if r.Mirror != nil && (inPeer(r.Mirror.Backend) || slices.ContainsFunc(r.To, func(d traffic.Destination) bool { return inPeer(d.Backend) })) {
		c.Add(at+".mirror", "cannot be combined with a service in a peer mesh")
		r.Mirror = nil
	}
	for i := range r.To {
		if _, service := catalog.CutPeer(r.To[i].Service); service != "" && !strings.Contains(service, ":") {
			r.To[i].Service = service
		}
	}
}

// withoutPeers removes the peer meshes' services from the result of Site.AllRules, because this mesh's catalog says nothing about them.
func withoutPeers(rules []traffic.Rule) []traffic.Rule {
	for i := range rules {
		for n, d := range rules[i].To {
			if inPeer(d.Backend) {
				rules[i].To[n].Backend = traffic.Backend{}
			}
		}
	}
	return rules
}

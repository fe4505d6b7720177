package view

import (
	"github.com/meshd/meshd/catalog"
)

// Peers is the topic for routes to peer meshes. A peer that isn't paired has an empty route.
func Peers() Topic { return Topic{Kind: "peers"} }

// Exports is the topic for the services that a local mesh gateway exposes to peer meshes.
func Exports(gateway catalog.Name) Topic { return Topic{Kind: "exports", Name: gateway.String()} }

// UpstreamOf returns the topic for an upstream in this mesh or in a peer mesh.
func UpstreamOf(source catalog.Name, u catalog.Upstream) Topic {
	if u.Peer() == "" {
		return Upstream(source, u.Ref())
	}
	return Topic{Kind: "import", Name: catalog.WithPeer(u.Peer(), u.Ref().String()), Source: source.String()}
}

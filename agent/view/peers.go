package view

import (
	"github.com/meshd/meshd/catalog"
)

// Peers is the topic of the ways to other meshes.
func Peers() Topic { return Topic{Kind: "peers"} }

// Exports is the topic of what a local mesh gateway lets peers reach.
func Exports(gateway catalog.Name) Topic { return Topic{Kind: "exports", Name: gateway.String()} }

// UpstreamOf is Upstream, or the topic of a peer's service.
func UpstreamOf(source catalog.Name, u catalog.Upstream) Topic {
	if u.Peer() == "" {
		return Upstream(source, u.Ref())
	}
	return Topic{Kind: "import", Name: catalog.WithPeer(u.Peer(), u.Ref().String()), Source: source.String()}
}

package cli

import (
	"cmp"
	"context"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
)

// Peers distinguishes this mesh's services from the services of peer meshes. The zero value has no peers.
type Peers struct {
	own     string
	domains map[string]string // keyed by peer name
}

// LearnPeers fills in a.Peers if a server responds quickly. It ignores errors, which the command's own request will report.
func (a *App) LearnPeers(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	if api, err := a.Client(); err == nil {
		who, _ := api.Whoami(ctx)
		a.Peers = Peers{own: who.TrustDomain, domains: who.Peers}
	}
}

// Short is like flow.Short, but returns "site-b:api" for a peer's service. trustDomain is the fallback for this mesh's trust
// domain if no server has reported it.
func (p Peers) Short(id spiffe.ID, trustDomain string) string {
	return client.ShortName(id, cmp.Or(p.own, trustDomain), p.domains)
}

// Any reports whether this mesh is known to have a peer mesh.
func (p Peers) Any() bool { return len(p.domains) > 0 }

// Spell converts "site-b:api" to a SPIFFE ID. It returns other text unchanged.
func (p Peers) Spell(text string) string {
	peer, service := catalog.CutPeer(text)
	if name, err := catalog.ParseName(service); err == nil && p.domains[peer] != "" {
		return spiffe.Service(p.domains[peer], name.Namespace, name.Name).String()
	}
	return text
}

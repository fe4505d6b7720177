package cli

import (
	"context"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
)

// Peers has the trust domain of each peer, by name. The nil one knows none.
type Peers map[string]string

// LearnPeers fills a.Peers if a server answers soon. The command's own request tells why none does.
func (a *App) LearnPeers(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	if api, err := a.Client(); err == nil {
		who, _ := api.Whoami(ctx)
		a.Peers = who.Peers
	}
}

// Short is flow.Short, with "site-b:api" for the service of a peer.
func (p Peers) Short(id spiffe.ID, trustDomain string) string {
	for name, domain := range p {
		if id.TrustDomain == domain && id.Kind == spiffe.KindService {
			return catalog.WithPeer(name, flow.Service(id).Short())
		}
		if trustDomain == domain {
			trustDomain = "" // who calls a peer is of this mesh
		}
	}
	return flow.Short(id, trustDomain)
}

// Spell returns "site-b:api" as a SPIFFE ID, and other text as it is.
func (p Peers) Spell(text string) string {
	peer, service := catalog.CutPeer(text)
	if name, err := catalog.ParseName(service); err == nil && p[peer] != "" {
		return spiffe.Service(p[peer], name.Namespace, name.Name).String()
	}
	return text
}

package api

import (
	"cmp"
	"fmt"
	"net/http"
	"slices"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/resource"
	"github.com/meshd/meshd/server/peering"
	"github.com/meshd/meshd/server/state"
)

func (a *API) peerRoutes() []route {
	peer := a.collection(client.KindPeer)
	conflict := []client.Code{client.CodeConflict}
	return []route{
		{http.MethodPost, pattern(client.KindPeer) + "/token", acl.Write, acl.Peer, one(peer), a.peerToken, operation{
			summary: "Create a one-time peering token for another mesh", body: client.PeerTokenRequest{}, answer: client.JoinToken{}, errors: conflict,
		}},
		{http.MethodPost, pattern(client.KindPeer) + "/join", acl.Write, acl.Peer, one(peer), a.joinPeer, operation{
			summary: "Establish a peering with the mesh that issued a token", body: client.PeerJoinRequest{}, answer: peers.Status{}, errors: conflict,
		}},
		{http.MethodGet, "/v1/imports", acl.Read, acl.Service, some, a.imports, operation{
			summary: "List the services that peer meshes export to this mesh", answer: client.Imports{}, query: []parameter{stale, maxStale},
		}},
	}
}

func (a *API) peerToken(c *call) (any, error) {
	req, err := body[client.PeerTokenRequest](c, "peering token")
	if err = cmp.Or(err, a.canPeer()); err != nil {
		return nil, err
	}
	return a.cfg.Peering.Token(c.Context(), c.PathValue("name"), req, peering.Issuer{Accessor: c.accessor(), Check: c.stillValid})
}

func (a *API) joinPeer(c *call) (any, error) {
	req, err := body[client.PeerJoinRequest](c, "peering token")
	if err = cmp.Or(err, a.canPeer()); err != nil {
		return nil, err
	}
	if err := a.cfg.Peering.Join(c.Context(), c.PathValue("name"), req.Token); err != nil {
		return nil, err
	}
	status := peering.Status(a.cfg.State.Updated(c.Context()), c.PathValue("name"), a.cfg.Now())
	c.detail = "peered with trust domain " + status.TrustDomain
	return status, nil
}

func (a *API) canPeer() error {
	if a.cfg.Peering == nil {
		return &client.Error{Code: client.CodeConflict, Message: "peering is not available on this server"}
	}
	return nil
}

// imports lists a peer mesh's services, each visible to callers who may read a local service with the same name.
func (a *API) imports(c *call) (any, error) {
	s, err := a.fresh(c)
	if err != nil {
		return nil, err
	}
	return client.Imports{Items: slices.DeleteFunc(peering.Imports(s, a.cfg.Now()), func(i client.Import) bool {
		return !c.may(acl.Read, acl.Service, resource.ServiceScope(i.Service.Ref()))
	})}, nil
}

// peerSource converts "site-b:web" to a SPIFFE ID, and returns other sources unchanged.
func (a *API) peerSource(source string) (string, error) {
	peer, service := catalog.CutPeer(source)
	if peer == "" {
		return source, nil
	}
	domain := state.PeerDomains(a.cfg.State.Snapshot())[peer]
	if domain == "" {
		return "", fmt.Errorf("this mesh has no established peering with %s", peer)
	}
	name, err := catalog.ParseName(service)
	return spiffe.Service(domain, name.Namespace, name.Name).String(), err
}

package client

import (
	"context"
	"net/http"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
)

// The kinds of peering.
const (
	KindPeer   Kind = "peer"
	KindExport Kind = "export"
)

// PeerTokenRequest asks for the token with which another mesh becomes a peer.
type PeerTokenRequest struct {
	// TTL is an hour when 0, and at most 7 days.
	TTL catalog.Duration `json:"ttl,omitzero"`
	// Advertise is that of the peer, if the request creates it.
	Advertise []string `json:"advertise,omitempty"`
}

// PeerJoinRequest uses the token of another mesh.
type PeerJoinRequest struct {
	Token string `json:"token"`
}

// Imports lists the services that peers export to this mesh.
type Imports struct {
	Items []Import `json:"items"`
}

// An Import is one service of a peer, as that has last described it.
type Import struct {
	Peer        string          `json:"peer"`
	TrustDomain string          `json:"trust_domain"`
	State       peers.State     `json:"state"`
	Service     catalog.Service `json:"service"`
	Instances   int             `json:"instances"`
	Healthy     int             `json:"healthy"`
	Stale       int             `json:"stale"`
}

// PeerToken makes a one-time token, which replaces the peer's earlier one. It creates the peer if that is missing.
func (c *Client) PeerToken(ctx context.Context, peer string, req PeerTokenRequest) (JoinToken, error) {
	return do[JoinToken](ctx, c, http.MethodPost, Ref{KindPeer, []string{peer}}.Path()+"/token", req)
}

// JoinPeer pairs this mesh with the one that made the token. It creates the peer if that is missing. Repeating it is safe.
func (c *Client) JoinPeer(ctx context.Context, peer string, req PeerJoinRequest) (peers.Status, error) {
	return doWithin[peers.Status](ctx, c, max(c.timeout, longTimeout), http.MethodPost, Ref{KindPeer, []string{peer}}.Path()+"/join", req)
}

// Imports returns the services of peers whose names the caller may read.
func (c *Client) Imports(ctx context.Context) (Imports, error) {
	return do[Imports](ctx, c, http.MethodGet, "/v1/imports", nil)
}

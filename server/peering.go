package server

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/server/explain"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/peering"
	"github.com/meshd/meshd/server/rpc"
)

// listingTimeout is how long another server may take to return a datacenter's listing.
const listingTimeout = 3 * time.Second

func (m *member) newPeering() *peering.Manager {
	return peering.New(peering.Config{
		State: m.state, Key: m.keys, TrustDomain: m.config.TrustDomain, Roots: m.authority.Bundle, Age: m.age, Audit: m.audit.Note, Log: m.log,
		Name: m.name, InstanceStatus: explain.InstanceStatus, ForwardListing: m.forwardListing,
		Applied: func(ctx context.Context, at catalog.Position) bool {
			agents := m.agents.Load()
			return agents != nil && agents.AllCaughtUp(ctx, at)
		},
	})
}

// forwardListing implements peering.Config.ForwardListing.
func (m *member) forwardListing(ctx context.Context, server string, request peers.ListingRequest) (update peers.ListingUpdate, err error) {
	others := m.peers()

	at := slices.IndexFunc(others, func(other rpc.Peer) bool { return other.Name == server })
	if at < 0 {
		return update, errors.New("it is not a member of the cluster")
	}

	ctx, cancel := context.WithTimeout(ctx, listingTimeout)
	defer cancel()

	encoded, _ := json.Marshal(request) // marshaling strings can't fail

	response, err := others[at].Call(ctx, meshpb.Peer_ReadListing_FullMethodName, encoded)
	if err == nil {
		err = json.Unmarshal(response, &update)
	}

	return update, err
}

// serveListing handles the ReadListing RPC.
func (m *member) serveListing(_ context.Context, encoded []byte) ([]byte, error) {
	if m.agents.Load() == nil {
		return nil, errStarting
	}

	var request peers.ListingRequest
	if err := json.Unmarshal(encoded, &request); err != nil {
		return nil, fmt.Errorf("decode the listing request: %w", err)
	}

	return json.Marshal(m.peering.ReadLocalListing(request))
}

// configFor returns the TLS configuration for peer meshes and browsers, and nil for all other clients.
func (m *member) configFor(hello *tls.ClientHelloInfo) (*tls.Config, error) {
	if peering.Owns(hello.ServerName) {
		return m.peering.TLS(hello.ServerName)
	}
	return m.web.forBrowsers(hello)
}

package catalogwatch

import (
	"context"
	"encoding/json"
	"fmt"
	"hash/fnv"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/internal/catalogpb"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/internal/resource"
	"github.com/meshd/meshd/server/state"
)

// ReadListing implements catalogpb.CatalogServer.
func (s *Service) ReadListing(ctx context.Context, req *catalogpb.ListingRequest) (*catalogpb.ListingResponse, error) {
	node, err := s.cfg.AuthenticateNode(ctx)
	if err != nil {
		return nil, err
	}

	request := peers.ListingRequest{Peer: req.GetDatacenter(), StatusOnly: len(req.GetToken()) == 0}
	if request.StatusOnly {
		return &catalogpb.ListingResponse{Update: encodeCompact(s.cfg.ReadListing(ctx, request))}, nil
	}

	hash := acl.Hash(req.GetToken())

	who, valid := s.identify(s.cfg.State.Snapshot(), hash)
	if !valid { // the token may have just been created through another server
		snapshot, err := s.cfg.State.Fresh(ctx)
		if err != nil {
			return nil, status.Error(codes.Unavailable, "cannot verify the token")
		}

		if who, valid = s.identify(snapshot, hash); !valid {
			return &catalogpb.ListingResponse{TokenRejected: true}, nil
		}
	}

	// A cursor is valid only for the permissions that it was issued under.
	prefix := rulesDigest(who)
	if cursor, ok := strings.CutPrefix(req.GetCursor(), prefix); ok {
		request.Cursor = cursor
	}

	agent, _ := state.NodeStatuses.Get(s.cfg.State.Snapshot(), node)
	request.Partial = agent.Value.FeatureLevel >= peers.PartialListingLevel

	update := s.cfg.ReadListing(ctx, request)
	if update.Unavailable == "" {
		update.Cursor = prefix + update.Cursor
		update.Changes = visibleChanges(who, update.Changes)
		update.Withheld = slices.DeleteFunc(update.Withheld, func(name catalog.Name) bool {
			return !mayRead(who, acl.Instance, resource.ServiceScope(name))
		})
	}

	return &catalogpb.ListingResponse{Update: encodeCompact(update)}, nil
}

func (s *Service) identify(snapshot *state.Snapshot, hash string) (acl.Identity, bool) {
	now := s.cfg.Now()

	token, ok := state.ValidToken(snapshot, hash)
	if !ok || token.Expired(now) {
		return acl.Identity{}, false
	}

	if s.cfg.TokenUsed != nil {
		s.cfg.TokenUsed(hash, token, now)
	}

	return token.Identity(now, snapshot.Access()), true
}

func rulesDigest(who acl.Identity) string {
	digest := fnv.New64a()
	_ = json.NewEncoder(digest).Encode(who.Rules()) // rules are plain data

	return fmt.Sprintf("%016x:", digest.Sum64())
}

// visibleChanges applies the permissions that the token has for local instances and nodes with the same names.
func visibleChanges(who acl.Identity, changes []peers.ListingChange) (visible []peers.ListingChange) {
	for _, change := range changes {
		if !mayRead(who, acl.Instance, resource.ServiceScope(change.Key.Service)) {
			continue
		}

		if change.Value != nil && !mayRead(who, acl.Node, resource.NamedScope(change.Key.Node)) {
			change.Value = new(*change.Value)
			change.Value.Node = nil
		}

		visible = append(visible, change)
	}

	return visible
}

func mayRead(who acl.Identity, kind acl.Resource, scope acl.Request) bool {
	scope.Verb, scope.Resource = acl.Read, kind

	return acl.May(who, scope)
}

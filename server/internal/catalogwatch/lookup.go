package catalogwatch

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/catalogpb"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/apierr"
	"github.com/meshd/meshd/server/internal/resource"
	"github.com/meshd/meshd/server/state"
)

// Lookup implements catalogpb.CatalogServer. It reads the state directly, because the hub may still be loading its tables.
func (s *Service) Lookup(ctx context.Context, req *catalogpb.LookupRequest) (*catalogpb.Update, error) {
	if _, err := s.cfg.AuthenticateNode(ctx); err != nil {
		return nil, err
	}

	snapshot, err := s.cfg.State.Fresh(ctx)
	if err != nil {
		return nil, status.Error(codes.Unavailable, apierr.From(err).Message)
	}

	who, valid := s.identify(snapshot, acl.Hash(req.GetToken()))
	if !valid {
		return &catalogpb.Update{TokenRejected: true}, nil
	}

	refs := lookupRefs(snapshot, who, req)
	update := new(catalogpb.Update)

	for _, kind := range resource.CatalogCollections(s.cfg.CountCallers) {
		for _, ref := range refs[kind.Kind()] {
			scope, err := kind.ScopeOf(ref)
			if err != nil || !mayRead(who, resource.ACLResource(ref.Kind), scope) {
				continue
			}

			item, err := kind.Get(snapshot, ref)
			if err != nil {
				return nil, status.Error(codes.Internal, apierr.From(err).Message)
			}

			if item != nil {
				update.Items = append(update.Items, encodeCompact(trimForDiscovery(*item)))
			}
		}
	}

	return update, nil
}

// lookupRefs returns the resources that a lookup is about, by kind. It skips unreadable instances, because their nodes
// would reveal where they run.
func lookupRefs(snapshot *state.Snapshot, who acl.Identity, req *catalogpb.LookupRequest) map[client.Kind][]client.Ref {
	refs := map[client.Kind][]client.Ref{}
	add := func(kind client.Kind, parts ...string) {
		refs[kind] = append(refs[kind], client.Ref{Kind: kind, Parts: parts})
	}

	name := catalog.Name{Namespace: req.GetNamespace(), Name: req.GetService()}
	instances := map[catalog.InstanceKey]bool{}

	if !name.IsZero() {
		for key := range state.RegisteredInstances(snapshot, name) {
			instances[key] = true
		}

		for key := range state.ApplicationInstances(snapshot, name) {
			instances[key] = true
		}
	}

	nodes := map[string]bool{req.GetNode(): true}
	services := map[catalog.Name]bool{}

	for key := range instances {
		if mayRead(who, acl.Instance, resource.ServiceScope(key.Service)) {
			add(client.KindInstance, key.Service.Namespace, key.Service.Name, key.Node, key.ID)
			nodes[key.Node], services[key.Service] = true, true
		}
	}

	for node := range nodes {
		add(client.KindNode, node)
	}

	for service := range services {
		add(client.KindService, service.Namespace, service.Name)
	}

	return refs
}

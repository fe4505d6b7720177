package resource

import (
	"context"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/server/client"
)

// warnOfLastHolders warns about the roles of a service that draining a node or an instance would leave without a healthy holder.
func warnOfLastHolders(ctx context.Context, a *cli.App, api *client.Client, ref client.Ref, service catalog.Name, all []instance) {
	affected, served := map[string]bool{}, map[string]bool{}

	for _, i := range all {
		role := i.spec.Meta[catalog.MetaRole]

		switch {
		case role == "" || serviceOf(i.Ref) != service:
		case slices.Equal(i.Ref.Parts, ref.Parts), ref.Kind == client.KindNode && i.spec.Node == ref.Parts[0]:
			affected[role] = true
		case i.healthy() && !i.status.Stale:
			served[role] = true
		}
	}

	if len(affected) == 0 {
		return
	}

	var policy traffic.ServicePolicy

	item, err := api.Get(ctx, client.Ref{Kind: client.KindServicePolicy, Parts: []string{service.Namespace, service.Name}})
	if err != nil || cli.Decode(item, &policy, nil) != nil {
		return // there may be no policy, and a drain needs no access to it
	}

	for _, role := range policy.Roles {
		if affected[role.Name] && !served[role.Name] {
			a.Note("warning: service %s would have no healthy instance with the role %s", service.Short(), role.Name)
		}
	}
}

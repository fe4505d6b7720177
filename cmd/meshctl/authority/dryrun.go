package authority

import (
	"context"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/server/client"
)

// finishDryRun is App.FinishDryRun for changes to the CA, which require full permissions.
func finishDryRun(ctx context.Context, a *cli.App, api *client.Client, err error, changes ...cli.Change) error {
	return a.FinishDryRun(ctx, api, err, cli.WriteTo("*", ""), changes...)
}

// rotationChange describes the dry run of a rotation.
func rotationChange(ctx context.Context, api *client.Client) cli.Change {
	if now, err := api.CAStatus(ctx); err == nil && now.Rotation != nil && now.Rotation.Phase != done {
		return cli.Change{Kind: "rotation", Change: client.ChangeUpdated, Detail: "a rotation is already in progress: " + phase(now.Rotation)}
	}

	return cli.Change{Kind: "rotation", Change: "started", Detail: "run meshctl ca drill to check that the rotation can complete"}
}

// revocationChanges describes the dry run of a revocation.
func revocationChanges(req client.RevokeRequest, revoked client.Revoked) (changes []cli.Change) {
	if req.Node != "" {
		changes = append(changes, cli.Change{Kind: "node", Name: req.Node, Change: "revoked", Detail: "its instances would be removed, and its unused join tokens revoked"})
	}
	for _, c := range revoked.Certificates {
		changes = append(changes, cli.Change{Kind: "leaf", Name: c.Serial, Change: "revoked", Detail: c.ID + " on node " + c.Node})
	}
	if len(changes) == 0 { // an older server lists nothing
		changes = append(changes, cli.Change{Kind: "leaf", Name: req.Serial, Change: "revoked"})
	}

	return changes
}

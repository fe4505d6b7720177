package authority

import (
	"context"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/server/client"
)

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
	if len(changes) == 0 {
		changes = append(changes, cli.Change{Kind: "leaf", Name: req.Serial, Change: "revoked"})
	}

	return changes
}

// abortChange describes the dry run of aborting a rotation.
func abortChange(ctx context.Context, api *client.Client) cli.Change {
	change := cli.Change{Kind: "rotation", Change: "aborted"}
	if now, err := api.CAStatus(ctx); err == nil && now.Rotation != nil {
		change.Detail = "its current phase is " + phase(now.Rotation)
	}

	return change
}

// finishDrillDryRun prints the dry run of a drill that found no obstacle, or returns its error.
func finishDrillDryRun(a *cli.App, drill client.CADrill, err error) error {
	change := cli.Change{Kind: "rotation", Change: "rehearsed"}
	for _, fact := range drill.Facts {
		if fact.Verdict == client.VerdictNoEvidence {
			return cli.ShowUnverifiedDryRun(a, fact.Text, change)
		}
	}

	return a.FinishDryRun(err, change)
}

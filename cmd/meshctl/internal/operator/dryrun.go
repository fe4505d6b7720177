package operator

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/terminal"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/backup"
	"github.com/meshd/meshd/server/client"
)

// finishDryRun is App.FinishDryRun for changes to the cluster. It drops the changes if the cluster is already in the requested state.
func finishDryRun(a *cli.App, err error, unchanged bool, changes ...cli.Change) error {
	if unchanged {
		changes = nil
	}

	return a.FinishDryRun(err, changes...)
}

func dryRunSave(ctx context.Context, a *cli.App, api *client.Client, path string) error {
	if err := cmp.Or(cli.CheckDirectory(path, cli.ExitUsage), cli.Require(ctx, api, client.CanRequest{Verb: catalog.VerbRead, Kind: string(acl.Snapshot)})); err != nil {
		return err
	}
	change := cli.Change{Kind: "snapshot", Name: path, Change: "saved"}
	if _, err := os.Stat(path); err == nil && path != "-" {
		change.Detail = "the existing file would be replaced"
	}
	return a.ShowDryRun(change)
}

func dryRunRestore(ctx context.Context, a *cli.App, api *client.Client, file *os.File, h backup.Header, options client.RestoreOptions) error {
	path := file.Name()
	if err := cli.Require(ctx, api, cli.WriteTo(acl.Snapshot, "")); err != nil {
		return err
	}
	status, err := restoreTarget(ctx, api, path, h)
	if cli.UnlessDenied(err) != nil {
		return err
	}
	detail := fmt.Sprintf("revision %d from %s would replace the entire state", h.Position.Revision, h.Created.Local().Format(cli.Clock))
	if err == nil {
		detail += fmt.Sprintf(", which is now at revision %d", status.Position.Revision)
	}

	preview, err := sendSnapshot(ctx, a, api, file, options)
	if err != nil {
		return err
	}

	changes := []cli.Change{{Kind: "snapshot", Name: path, Change: "restored", Detail: detail}}

	return a.ShowDryRun(slices.Concat(changes, hostChanges(preview.Hosts), reopenedChanges(preview.Reopened))...)
}

func dryRunKeygen(a *cli.App, path string) error {
	if _, err := os.Lstat(path); err == nil {
		return cli.Fail(cli.ExitError, "%s already exists, and a cluster key is never overwritten", path)
	}
	if err := cli.CheckDirectory(path, cli.ExitError); err != nil {
		return err
	}
	return a.ShowDryRun(cli.Change{Kind: "file", Name: path, Change: client.ChangeCreated})
}

// dryRun checks whether the running server named self can be restarted now.
func (r *restarter) dryRun(ctx context.Context, self string) error {
	found, err := r.api.Members(ctx)
	if err != nil {
		return err
	}
	if why := obstacle(found.Members, self); why != "" {
		return cli.Fail(cli.ExitDenied, "%s would not be restarted: %s", self, terminal.Lines(why))
	}
	change := cli.Change{Kind: "member", Name: self, Change: "restarted"}
	if n := voters(found.Members); n == 1 && leads(found.Members, self) {
		change.Detail = "it is the only voter, so writes would pause until it is back"
	} else if n > 1 && leads(found.Members, self) {
		change.Detail = "it would transfer leadership first"
	}
	return r.app.ShowDryRun(change)
}

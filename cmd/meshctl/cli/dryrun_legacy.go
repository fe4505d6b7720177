package cli

import (
	"context"

	"github.com/meshd/meshd/server/client"
)

// This file predicts dry runs for servers up to 0.4.0, which have no dry-run routes. Scripts depend on its exit codes and JSON.

// ShowLegacyDryRun is ShowDryRun for changes that meshctl predicted by itself.
func ShowLegacyDryRun(a *App, changes ...Change) error {
	a.Note("? the server is too old to check this dry run, so the real command may fail or have other effects")

	return a.showDryRun("", changes)
}

// legacyLogout checks that the caller has a login to revoke.
func legacyLogout(ctx context.Context, a *App, api *client.Client) error {
	who, err := api.Whoami(ctx)
	if err == nil && (who.Token == nil || who.Token.User == "") {
		return Fail(ExitConflict, "context %s does not use an OIDC login", a.ContextName)
	}
	return err
}

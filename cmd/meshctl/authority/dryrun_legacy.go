package authority

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/server/client"
)

// This file predicts dry runs for servers up to 0.4.0, which have no dry-run routes. Scripts depend on its exit codes and JSON.

// requireAdmin checks for full permissions, which every change to the CA requires.
func requireAdmin(ctx context.Context, api *client.Client) error {
	return cli.Require(ctx, api, client.CanRequest{Verb: catalog.VerbWrite, Kind: "*"})
}

// legacyChange prints a change that has no precondition other than the permission.
func legacyChange(ctx context.Context, a *cli.App, api *client.Client, change cli.Change) error {
	if err := requireAdmin(ctx, api); err != nil {
		return err
	}
	return cli.ShowLegacyDryRun(a, change)
}

func checkProvider(name string) error {
	// The names are spelled out because importing ca/provider would link every CA backend into meshctl.
	known := []string{"builtin", "files", "step_ca", "vault"}
	if name != "" && !slices.Contains(known, name) {
		return cli.Usage("invalid --provider %q: must be one of %s", name, strings.Join(known, ", "))
	}
	return nil
}

// runningRotation checks the permission, and returns the rotation in progress or nil.
func runningRotation(ctx context.Context, api *client.Client) (running *client.Rotation, err error) {
	st, err := api.CAStatus(ctx)
	if st.Rotation != nil && st.Rotation.Phase != done {
		running = st.Rotation
	}
	return running, cmp.Or(requireAdmin(ctx, api), err)
}

func legacyAbort(ctx context.Context, a *cli.App, api *client.Client) error {
	running, err := runningRotation(ctx, api)
	if err != nil {
		return err
	}
	if running == nil {
		return cli.Fail(cli.ExitConflict, "no root rotation is in progress")
	}
	return cli.ShowLegacyDryRun(a, cli.Change{Kind: "rotation", Change: "aborted", Detail: "its current phase is " + phase(running)})
}

func legacyRevoke(ctx context.Context, a *cli.App, api *client.Client, req client.RevokeRequest) error {
	found, err := api.Certificates(ctx, req.Node)
	if err := cmp.Or(requireAdmin(ctx, api), err); err != nil {
		return err
	}
	// The servers also accept a serial number as OpenSSL prints it.
	serial := strings.TrimLeft(strings.NewReplacer("serial=", "", "0x", "", ":", "").Replace(strings.ToLower(strings.TrimSpace(req.Serial))), "0")
	var changes []cli.Change
	if req.Node != "" {
		changes = append(changes, cli.Change{Kind: "node", Name: req.Node, Change: "revoked", Detail: "its instances would be removed, and its unused join tokens revoked"})
	}
	for _, c := range found.Certificates {
		if req.Node != "" || c.Serial == serial {
			changes = append(changes, cli.Change{Kind: "leaf", Name: c.Serial, Change: "revoked", Detail: c.ID + " on node " + c.Node})
		}
	}
	if len(changes) == 0 {
		return cli.Fail(cli.ExitNotFound, "no unexpired certificate has the serial number %q", req.Serial)
	}
	return cli.ShowLegacyDryRun(a, changes...)
}

func legacyRotate(ctx context.Context, a *cli.App, api *client.Client, req client.CARotateRequest) error {
	_, err := runningRotation(ctx, api)
	if err := cmp.Or(checkProvider(req.Provider), err); err != nil {
		return err
	}
	return cli.ShowLegacyDryRun(a, rotationChange(ctx, api))
}

func legacyDrill(ctx context.Context, a *cli.App, api *client.Client, provider string) error {
	if err := checkProvider(provider); err != nil {
		return err
	}
	return legacyChange(ctx, a, api, cli.Change{Kind: "rotation", Change: "rehearsed"})
}

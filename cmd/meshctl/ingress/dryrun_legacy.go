package ingress

import (
	"context"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/server/client"
)

// This file predicts dry runs for servers up to 0.4.0, which have no dry-run routes. Scripts depend on its exit codes and JSON.

func legacyRenewal(ctx context.Context, a *cli.App, api *client.Client, gateway catalog.Name, name string) error {
	permission := client.CanRequest{Verb: catalog.VerbWrite, Kind: string(client.KindGateway), Namespace: gateway.Namespace, Name: gateway.Name}
	if err := cli.Require(ctx, api, permission); err != nil {
		return err
	}
	all, err := api.GatewayCertificates(ctx)
	if err != nil {
		return err
	}
	at := slices.IndexFunc(all.Certificates, func(c client.GatewayCertificate) bool { return c.Gateway == gateway.String() && c.Name == name })
	if at < 0 {
		return cli.Fail(cli.ExitNotFound, "certificate %q not found on gateway %s", name, gateway.Short())
	}
	c := all.Certificates[at]
	if c.Issuer == "" {
		return cli.Usage("cannot renew certificate %s, because it is loaded from files: replace them on each of the gateway's hosts", name)
	}
	return cli.ShowLegacyDryRun(a, renewalChange(gateway, name, all.Certificates))
}

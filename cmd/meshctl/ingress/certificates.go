// Package ingress implements the meshctl ingress commands, which manage the certificates of ingress gateways and generate
// configuration for an existing nginx or HAProxy.
package ingress

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/internal/terminal"
	"github.com/meshd/meshd/server/client"
)

// Command returns the ingress command.
func Command(a *cli.App) *cobra.Command {
	return cli.Group(&cobra.Command{Use: "ingress", Short: "Manage ingress certificates and configure nginx or HAProxy"},
		certificatesCommand(a), renewCommand(a), exportCommand(a))
}

func certificatesCommand(a *cli.App) *cobra.Command {
	var wait catalog.Duration
	c := &cobra.Command{
		Use: "certificates [GATEWAY]", Aliases: []string{"certs"}, Short: "Show the certificates of ingress gateways",
		Long: `Show when each certificate expires, when it will be renewed, and how many of the
gateway's hosts serve the latest version. Errors are listed below the table.

The exit code is 3 unless all certificates are valid or only suspect.`,
		Example: `  meshctl ingress certificates
  meshctl ingress certificates edge --wait 2m`,
		Args: func(c *cobra.Command, args []string) error {
			return cli.Exactly(min(len(args), 1), "at most one gateway")(c, args)
		},
		ValidArgsFunction: cli.Complete(1, a.NamesOf(client.KindGateway)),
		RunE: a.Query(func(ctx context.Context, api *client.Client, args []string) (err error) {
			var gateway catalog.Name
			if len(args) == 1 {
				if gateway, err = a.Name(args[0]); err != nil {
					return err
				}
			}
			return show(ctx, a, api, gateway, "", wait.Std())
		}),
	}
	cli.DurationVar(c, &wait, "wait", "wait up to this long for all certificates to become valid")
	return cli.Reads(c)
}

func renewCommand(a *cli.App) *cobra.Command {
	var wait catalog.Duration
	c := &cobra.Command{
		Use: "renew GATEWAY CERTIFICATE", Short: "Renew an ACME certificate now, with a new key",
		Long: `Order a new certificate immediately, without waiting for the scheduled renewal or
for the backoff after a failure. Each order counts against the issuer's rate limits.
If the ACME account was deactivated, this also registers a new one.`,
		Example: `  meshctl ingress renew edge shop --wait 2m`,
		Args:    cli.Exactly(2, "GATEWAY CERTIFICATE"), ValidArgsFunction: cli.Complete(1, a.NamesOf(client.KindGateway)),
		RunE: a.Query(func(ctx context.Context, api *client.Client, args []string) error {
			gateway, err := a.Name(args[0])
			if err != nil {
				return err
			}
			result, err := api.RenewGatewayCertificate(ctx, gateway, args[1])
			if a.DryRun {
				all, _ := api.GatewayCertificates(ctx) // only for the detail
				would := renewalChange(gateway, args[1], all.Certificates)
				return a.FinishDryRun(err, would)
			}
			if err != nil {
				return err
			}
			if wait > 0 {
				return show(ctx, a, api, gateway, args[1], wait.Std())
			}
			table := cli.Table{Columns: []string{"GATEWAY", "NAME"}}
			table.Add(args[1], gateway.Short(), args[1])
			return a.ShowText(terminal.Sprintf("certificate %s is being ordered\n  → %s\n", args[1], shell.Command("meshctl ingress certificates %s", args[0])), table, result)
		}),
	}
	cli.DurationVar(c, &wait, "wait", "wait up to this long for all hosts to serve the new certificate; exit with code 3 on timeout")
	return a.Writes(c)
}

// renewalChange describes the dry run of a renewal.
func renewalChange(gateway catalog.Name, name string, all []client.GatewayCertificate) cli.Change {
	change := cli.Change{Kind: "certificate", Name: gateway.Short() + "/" + name, Change: "ordered"}
	for _, c := range all {
		if c.Gateway == gateway.String() && c.Name == name {
			change.Detail = fmt.Sprintf("Issuer %s would receive an order for %s.", c.Issuer, strings.Join(c.Hosts, ", "))
		}
	}

	return change
}

const pollInterval = 250 * time.Millisecond

// show prints certificates, optionally filtered by gateway and by name.
func show(ctx context.Context, a *cli.App, api *client.Client, gateway catalog.Name, name string, wait time.Duration) error {
	// The error after a renewal is its result. Any other error may predate the user's latest fix.
	underWay := func(c client.GatewayCertificate) bool {
		return c.State != client.CertificateValid && (name == "" || c.Error == "")
	}
	defer a.Progress("Waiting for certificates")()
	for deadline := time.Now().Add(wait); ; {
		answer, err := api.GatewayCertificates(ctx)
		if err != nil {
			return err
		}
		all := slices.DeleteFunc(answer.Certificates, func(c client.GatewayCertificate) bool {
			if namespace := a.CurrentNamespace(); gateway.IsZero() && namespace != "" {
				return !strings.HasPrefix(c.Gateway, namespace+"/")
			}
			return !gateway.IsZero() && c.Gateway != gateway.String() || name != "" && c.Name != name
		})
		if len(all) == 0 && !gateway.IsZero() {
			return cli.Fail(cli.ExitNotFound, "no certificates found for gateway %s, or you do not have permission to read them\n  → meshctl get gateways", gateway.Short())
		}
		if time.Now().After(deadline) || !slices.ContainsFunc(all, underWay) {
			return showTable(a, all)
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(pollInterval):
		}
	}
}

func showTable(a *cli.App, all []client.GatewayCertificate) error {
	table := cli.Table{Columns: []string{"GATEWAY", "NAME", "SOURCE", "STATE", "EXPIRES", "NEXT ORDER", "NODES", "HOSTS", "SERIAL", "BEHIND"}, Wide: 8}
	valid := true
	for _, c := range all {
		source, behind := "files", []string{}
		if c.Issuer != "" {
			source = "acme:" + c.Issuer
		}
		for _, n := range c.Nodes {
			if !n.Current {
				behind = append(behind, n.Node)
			}
		}
		table.Add(c.Gateway+"/"+c.Name, strings.TrimPrefix(c.Gateway, catalog.DefaultNamespace+"/"), c.Name,
			source, stateCell(c, a.Human()),
			a.Time(c.Leaf.NotAfter), a.Time(c.NextOrder), fmt.Sprintf("%d/%d", len(c.Nodes)-len(behind), len(c.Nodes)),
			strings.Join(c.Hosts, ","), c.Leaf.Serial, strings.Join(behind, ","))
		valid = valid && c.State == client.CertificateValid
	}
	err := a.Show(table, all)
	for _, c := range all {
		for _, text := range []string{c.Error, c.Warning} {
			if text != "" && a.Human() {
				a.Note("%s of %s: %s", c.Name, c.Gateway, text)
			}
		}
	}
	return cli.Verdict(valid, err)
}

// stateCell withholds "valid" from people while a certificate is in doubt. Scripts get the API's state, because any
// client can cause a doubt.
func stateCell(c client.GatewayCertificate, human bool) string {
	if human && c.State == client.CertificateValid && c.Warning != "" {
		return "suspect"
	}

	return c.State
}

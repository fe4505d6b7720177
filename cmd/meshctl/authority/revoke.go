package authority

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/server/client"
)

// confirmTime is how long proxies have to confirm a revocation. It exceeds the heartbeat interval.
const confirmTime = 5 * time.Second

func leavesCommand(a *cli.App) *cobra.Command {
	var node string
	c := &cobra.Command{
		Use: "leaves", Aliases: []string{"certificates", "certs"}, Short: "List the unexpired leaf certificates of nodes and services", Args: cli.NoArgs,
		Example: "  meshctl ca leaves\n  meshctl ca leaves --node vm-a",
		RunE: a.Query(func(ctx context.Context, api *client.Client, _ []string) error {
			found, err := api.Certificates(ctx, node)
			if err != nil {
				return err
			}
			return a.Show(leafTable(a, found.Certificates), found.Certificates)
		}),
	}
	c.Flags().StringVar(&node, "node", "", "list only this node's certificates")
	return c
}

func leafTable(a *cli.App, all []client.Certificate) cli.Table {
	columns := []string{"SERIAL", "NODE", "IDENTITY", "SIGNED", "EXPIRES", "REVOKED"}

	rootColumn := len(columns) - 1
	if a.Format == "csv" { // it keeps its existing columns in place
		rootColumn = len(columns)
	}

	t := cli.Table{Columns: slices.Insert(columns, rootColumn, "ROOT")}

	for _, c := range all {
		var revoked, root string
		if c.Revoked {
			revoked = "yes"
		}
		if c.RootRemoved {
			root = "removed"
		}

		row := []string{c.Serial, c.Node, c.ID, a.Ago(c.Signed), a.Expiry(&c.Expires, c.Expires.Before(time.Now())), revoked}
		t.Add("leaf/"+c.Serial, slices.Insert(row, rootColumn, root)...)
	}

	return t
}

func revokeCommand(a *cli.App) *cobra.Command {
	var req client.RevokeRequest
	takes := func(name *string, c *cobra.Command) *cobra.Command {
		c.Flags().StringVar(&req.Reason, "reason", "", "reason for the revocation, shown by meshctl ca status")
		c.RunE = a.Query(func(ctx context.Context, api *client.Client, args []string) error {
			*name = strings.TrimPrefix(args[0], c.Name()+"/")
			revoked, err := api.Revoke(ctx, req)
			a.Warn(revoked.Warnings)
			if a.DryRun {
				return a.FinishDryRun(err, revocationChanges(req, revoked)...)
			}
			if err != nil {
				return err
			}
			if revoked.JoinTokens > 0 {
				a.Note("unused join tokens revoked: %d", revoked.JoinTokens)
			}
			if err := a.Show(leafTable(a, revoked.Certificates), revoked); err != nil {
				return err
			}
			return confirm(ctx, a, api, revoked.Position, req.Node)
		})
		return a.Writes(c)
	}
	return cli.Group(&cobra.Command{
		Use: "revoke", Short: "Revoke certificates and close their connections",
		Long: `Revoke a node or a single certificate. Every proxy then rejects the certificates and
closes their connections. Both subcommands exit with code 8 if a proxy has not
confirmed the revocation within 5 seconds, or if its host is disconnected.`,
	},
		takes(&req.Node, &cobra.Command{
			Use: "node NAME", Short: "Revoke a compromised node and all of its certificates", Args: cli.Exactly(1, "the name of a node"),
			Long: `Lock a host out of the mesh. Proxies and servers reject all of its certificates, its
instances are removed, and its unused join tokens are revoked. This also works after
the node was deleted, and cannot be undone. To reuse the name, create a new token with
"meshctl token join --node NAME --replace".`,
			Example: "  meshctl ca revoke node vm-a --dry-run\n  meshctl ca revoke node vm-a --reason SEC-12",
		}),
		takes(&req.Serial, &cobra.Command{
			Use: "leaf SERIAL", Short: "Revoke one service certificate", Args: cli.Exactly(1, "a serial number from meshctl ca leaves"),
			Long:    "Revoke one service certificate. Its host obtains a new one automatically. To find\nthe serial number, run \"meshctl ca leaves\".",
			Example: "  meshctl ca revoke leaf 3f9a1c0e5b7d2468 --reason SEC-12",
		}),
	)
}

// confirm waits until the proxies on all connected nodes, except the revoked one, have applied a position.
func confirm(ctx context.Context, a *cli.App, api *client.Client, at catalog.Position, revoked string) error {
	defer a.Progress("Waiting for the proxies to apply the revocation")()
	for began := time.Now(); ; {
		st, err := api.Status(ctx)
		if err != nil {
			return cli.Fail(cli.ExitUnknown, "the revocation is stored, but meshctl cannot check which proxies have applied it: %v", err)
		}
		applied, behind := 0, map[bool][]string{} // keyed by whether the node is connected
		for _, p := range slices.DeleteFunc(st.Proxies, func(p client.ProxyStatus) bool { return p.Node == revoked }) {
			if p.Mismatch == "" && (p.Position == at || p.Position.After(at)) {
				applied++
			} else {
				behind[p.Connected] = append(behind[p.Connected], p.Node)
			}
		}
		switch {
		case len(behind[true]) == 0:
			a.Note("proxies enforcing the revocation: %d (after %s)", applied, time.Since(began).Round(time.Millisecond))
			return confirmDisconnected(ctx, api, behind[false])
		case time.Since(began) > confirmTime:
			return cli.Fail(cli.ExitUnknown, "the revocation is stored, but the proxies on %s have not applied it\n  → meshctl proxy status", strings.Join(behind[true], ", "))
		}
		if !retry.Sleep(ctx, pollInterval/4) {
			return ctx.Err()
		}
	}
}

// confirmDisconnected fails if any of the disconnected nodes can still accept calls, because it doesn't know about the
// revocation.
func confirmDisconnected(ctx context.Context, api *client.Client, nodes []string) error {
	if len(nodes) == 0 {
		return nil
	}

	all, err := api.Certificates(ctx, "")
	if err != nil {
		return cli.Fail(cli.ExitUnknown, "the revocation is stored, but meshctl cannot check which proxies have applied it: %v", err)
	}

	serving := map[string]bool{}

	for _, certificate := range all.Certificates {
		id, err := spiffe.Parse(certificate.ID)
		if err == nil && id.Kind == spiffe.KindService && !certificate.Revoked {
			serving[certificate.Node] = true
		}
	}

	nodes = slices.DeleteFunc(slices.Compact(nodes), func(node string) bool { return !serving[node] })
	if len(nodes) == 0 {
		return nil
	}

	return cli.Fail(cli.ExitUnknown,
		"the revocation is stored, but these nodes are disconnected, and accept the revoked certificates until they reconnect: %s",
		strings.Join(nodes, ", "))
}

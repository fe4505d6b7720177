package authority

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/server/client"
)

// confirmTime is how long proxies have to confirm a revocation: more than a heartbeat.
const confirmTime = 5 * time.Second

func leavesCommand(a *cli.App) *cobra.Command {
	var node string
	c := &cobra.Command{
		Use: "leaves", Short: "list the unexpired certificates of hosts and services", Args: cli.NoArgs,
		RunE: a.Query(func(ctx context.Context, api *client.Client, _ []string) error {
			found, err := api.Certificates(ctx, node)
			if err != nil {
				return err
			}
			return a.Show(leafTable(a, found.Certificates), found.Certificates)
		}),
	}
	c.Flags().StringVar(&node, "node", "", "only those of this node")
	return c
}

func leafTable(a *cli.App, all []client.Certificate) cli.Table {
	t := cli.Table{Columns: []string{"SERIAL", "NODE", "IDENTITY", "SIGNED", "EXPIRES", "REVOKED"}}
	for _, c := range all {
		revoked := ""
		if c.Revoked {
			revoked = "yes"
		}
		t.Add("leaf/"+c.Serial, c.Serial, c.Node, c.ID, a.Ago(c.Signed), a.Expiry(&c.Expires, c.Expires.Before(time.Now())), revoked)
	}
	return t
}

func revokeCommand(a *cli.App) *cobra.Command {
	var req client.RevokeRequest
	takes := func(name *string, c *cobra.Command) *cobra.Command {
		c.Flags().StringVar(&req.Reason, "reason", "", "why, for meshctl ca status")
		c.RunE = a.Query(func(ctx context.Context, api *client.Client, args []string) error {
			*name = strings.TrimPrefix(args[0], c.Name()+"/")
			revoked, err := api.Revoke(ctx, req)
			if err != nil {
				return err
			}
			a.Warn(revoked.Warnings)
			if revoked.JoinTokens > 0 {
				a.Note("unused join tokens revoked: %d", revoked.JoinTokens)
			}
			if err := a.Show(leafTable(a, revoked.Certificates), revoked); err != nil {
				return err
			}
			return confirm(ctx, a, api, revoked.Position, req.Node)
		})
		return c
	}
	return cli.Group(&cobra.Command{Use: "revoke", Short: "make every proxy refuse certificates, and cut their connections"},
		takes(&req.Node, &cobra.Command{
			Use: "node NAME", Short: "revoke a host and all its certificates, also if its node was deleted", Args: cli.Exactly(1, "the name of a node"),
			Long: `node shuts a host out: proxies and servers refuse all its certificates, its
instances are removed, and its unused join tokens are revoked. It can't be undone. To
admit a host under the name again, create a new token with
"meshctl token join --node NAME --replace".`,
		}),
		takes(&req.Serial, &cobra.Command{
			Use: "leaf SERIAL", Short: "revoke one certificate of a service; its host gets a new one", Args: cli.Exactly(1, "a serial number of meshctl ca leaves"),
		}),
	)
}

// confirm waits until the proxies of connected nodes, except a revoked one, run a position.
func confirm(ctx context.Context, a *cli.App, api *client.Client, at catalog.Position, revoked string) error {
	for began := time.Now(); ; {
		st, err := api.Status(ctx)
		if err != nil {
			return cli.Fail(cli.ExitUnknown, "the revocation is stored, but which proxies have it is not known: %v", err)
		}
		applied, behind := 0, map[bool][]string{} // by whether they are connected
		for _, p := range slices.DeleteFunc(st.Proxies, func(p client.ProxyStatus) bool { return p.Node == revoked }) {
			if p.Mismatch == "" && (p.Position == at || p.Position.After(at)) {
				applied++
			} else {
				behind[p.Connected] = append(behind[p.Connected], p.Node)
			}
		}
		switch {
		case len(behind[true]) == 0:
			a.Note("proxies that enforce it: %d, after %s", applied, time.Since(began).Round(time.Millisecond))
			if away := behind[false]; len(away) > 0 {
				a.Warn([]string{"these hosts learn it when they connect again: " + strings.Join(away, ", ")})
			}
			return nil
		case time.Since(began) > confirmTime:
			return cli.Fail(cli.ExitUnknown, "the revocation is stored, but the proxies of %s have not applied it\n  → meshctl proxy status", strings.Join(behind[true], ", "))
		}
		if !retry.Sleep(ctx, pollInterval/4) {
			return ctx.Err()
		}
	}
}

package resource

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/credential"
	"github.com/meshd/meshd/internal/terminal"
	"github.com/meshd/meshd/server/client"
)

// PeersCommand returns the peers command.
func PeersCommand(a *cli.App) *cobra.Command {
	return CollectionCommand(a, client.KindPeer, peerTokenCommand(a), peerJoinCommand(a), peerServicesCommand(a), peerRemoveCommand(a))
}

func peerTokenCommand(a *cli.App) *cobra.Command {
	var req client.PeerTokenRequest
	c := &cobra.Command{
		Use: "token NAME", Short: "Create a one-time peering token for another mesh", Args: cli.Exactly(1, "a name for the peer mesh"),
		Long: `Create the token that another mesh uses to peer with this one. NAME is the name
that this mesh will use for the peer. A new token invalidates any unused token for
the same peer.

Run this command in the mesh whose servers are reachable from the other mesh, then
run "meshctl peers join" in the other mesh.`,
		Example: `  meshctl peers token site-b --advertise mesh.a.example.com:7400 > site-b.token`,
		RunE: a.Query(func(ctx context.Context, api *client.Client, args []string) error {
			if err := a.ProtectOutput(); err != nil {
				return err
			}
			token, err := api.PeerToken(ctx, args[0], req)
			a.Warn(token.Warnings)
			if a.DryRun {
				return a.FinishDryRun(err, peerTokenChange(ctx, api, args[0]))
			}
			if err != nil {
				return err
			}
			a.Note("the token is valid for one use until %s; in the other mesh, run: meshctl peer join NAME --token-file FILE", a.Time(token.Expires))
			t := cli.Table{Columns: []string{"TOKEN", "EXPIRES"}}
			t.Add(token.Token, token.Token, a.Time(token.Expires))
			return a.ShowText(token.Token+"\n", t, token)
		}),
	}
	cli.DurationVar(c, &req.TTL, "ttl", "token lifetime, up to 7d (default 1h)")
	c.Flags().StringSliceVar(&req.Advertise, "advertise", nil, "HOST:PORT at which the other mesh can reach these servers (default: the servers' own addresses)")
	return a.Writes(c)
}

func peerJoinCommand(a *cli.App) *cobra.Command {
	var file string
	c := &cobra.Command{
		Use: "join NAME", Short: "Peer with another mesh using its token",
		Long: `Establish a peering with the mesh that created the token. NAME is the name that
this mesh will use for the peer. The exit code is 7 if the other mesh rejects the
token or is unreachable. It is safe to retry.

A dry run checks the token's format, but does not contact the other mesh.`,
		Example: `  meshctl peers join site-a --token-file site-b.token`,
		Args: func(_ *cobra.Command, args []string) error {
			if len(args) != 1 || catalog.CheckPeer(args[0]) != nil || file == "" { // don't echo the arguments, since one may be the token
				return cli.Usage("specify a NAME for the other mesh, such as site-a, and pass the token with --token-file FILE (- for standard input)")
			}
			return nil
		},
		RunE: a.Query(func(ctx context.Context, api *client.Client, args []string) error {
			token, err := readPeerToken(a.In, file)
			if err != nil {
				return cli.Usage("cannot read --token-file: %v", cmp.Or(errors.Unwrap(err), err))
			}
			defer a.Progress("Connecting to peer %s", args[0])()
			status, err := api.JoinPeer(ctx, args[0], client.PeerJoinRequest{Token: token})
			if status.Warning != "" {
				a.Warn([]string{status.Warning})
			}
			if a.DryRun {
				would := peerJoinChange(args[0], token, status.TrustDomain)
				if err == nil && status.TrustDomain == "" {
					return cli.ShowUnverifiedDryRun(a, "the other mesh was not contacted", would)
				}
				return a.FinishDryRun(err, would)
			}
			if err != nil {
				return err
			}
			t := cli.Table{Columns: []string{"NAME", "TRUST DOMAIN"}}
			t.Add("peer/"+args[0], args[0], status.TrustDomain)
			return a.ShowText(terminal.Sprintf("peer %s: paired with %s\n", args[0], status.TrustDomain), t, status)
		}),
	}
	c.Flags().StringVar(&file, "token-file", "", "file that contains the peering token, or - for standard input")
	return a.Writes(c)
}

// readPeerToken reads a peering token, removing the line breaks that email inserts into long lines.
func readPeerToken(stdin io.Reader, file string) (string, error) {
	text, err := credential.ReadFileOrStdin(file, stdin)
	return string(slices.DeleteFunc(text, func(b byte) bool { return b <= ' ' || b > '~' })), err
}

func peerRemoveCommand(a *cli.App) *cobra.Command {
	return a.Writes(&cobra.Command{
		Use: "remove NAME", Short: "Remove a peering from both meshes and close its connections", Args: cli.Exactly(1, "NAME"),
		Example:           `  meshctl peers remove site-b`,
		ValidArgsFunction: cli.Complete(1, a.NamesOf(client.KindPeer)),
		RunE: func(c *cobra.Command, args []string) error {
			return deleteResources(c.Context(), a, client.DeleteRequest{Resources: []client.Ref{{Kind: client.KindPeer, Parts: args}}})
		},
	})
}

func peerServicesCommand(a *cli.App) *cobra.Command {
	return cli.Reads(&cobra.Command{
		Use: "services", Short: "List services imported from peer meshes", Args: cli.NoArgs,
		Long: `List the services that peer meshes export to this mesh. They also appear in the
"meshctl services" table. While a peer is unreachable, its instances count as stale.`,
		Example: `  meshctl peers services`,
		RunE: a.Query(func(ctx context.Context, api *client.Client, _ []string) error {
			imports, err := api.Imports(ctx)
			if err != nil {
				return err
			}
			t := cli.Table{Columns: slices.Concat(views[client.KindService].columns, []string{"PEER STATE"})}
			for _, i := range imports.Items {
				item, status := importItem(i)
				t.Add("service/"+item.Name, append(serviceRow(a, item, i.Service, status), string(i.State))...)
			}
			return a.Show(t, imports.Items)
		}),
	})
}

// exportRef parses the name of an export. A bare "*" is the export of the current namespace.
func exportRef(a *cli.App, text string) (client.Ref, error) {
	if namespace := a.CurrentNamespace(); namespace != "" && !strings.Contains(text, "/") {
		text = namespace + "/" + text
	}

	name, err := peers.ParseExportName(text)
	if err != nil {
		return client.Ref{}, cli.Usage("%v", err)
	}

	return refIn(client.KindExport, name), nil
}

// importItem presents a peer's service as a local one. While the peer is unreachable, its instances count as stale.
func importItem(i client.Import) (client.Item, client.ServiceStatus) {
	status := client.ServiceStatus{Instances: i.Instances, Healthy: i.Healthy, Stale: i.Stale}
	if i.State != peers.Connected {
		status.Healthy, status.Stale = 0, i.Healthy+i.Stale
	}
	return client.Item{
		Kind: client.KindService, Name: catalog.WithPeer(i.Peer, i.Service.Ref().Short()), Spec: []byte(cli.Compact(i.Service)), Status: []byte(cli.Compact(status)),
	}, status
}

// importedServices returns the rows that peers add to a table of services.
func importedServices(ctx context.Context, api *client.Client, sel client.Selection) (items []client.Item) {
	imports, _ := api.Imports(ctx) // the table is still useful without them
	for _, i := range imports.Items {
		if name := i.Service.Ref(); cmp.Or(sel.Namespace, name.Namespace) == name.Namespace && strings.HasPrefix(name.Name, sel.Prefix) {
			item, _ := importItem(i)
			items = append(items, item)
		}
	}
	return items
}

func peerRow(a *cli.App, i client.Item, spec peers.Peer, st peers.Status) []string {
	roundTrip := ""
	if st.State == peers.Connected {
		roundTrip = fmt.Sprintf("%.1fms", st.RoundTrip)
	}
	problem := cmp.Or(st.Error, st.NoWay)
	if problem != "" && st.ListingProblem != "" {
		problem += "; "
	}
	problem += st.ListingProblem

	gateways := "%d local, %d remote"
	if !a.Human() {
		gateways = "%d here, %d there" // scripts parse this value in CSV
	}
	return []string{
		i.Name, st.TrustDomain, string(st.State), a.Age(st.Since), roundTrip, strconv.Itoa(st.Imported), strconv.Itoa(st.Exported),
		fmt.Sprintf(gateways, st.Gateways, st.PeerGateways), problem, strings.Join(spec.Direct, ","),
		strconv.FormatBool(spec.Datacenter), strings.Join(spec.ListedRanges, ","),
	}
}

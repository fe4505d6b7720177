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

// PeersCommand returns the command peers.
func PeersCommand(a *cli.App) *cobra.Command {
	c := CollectionCommand(a, client.KindPeer, peerTokenCommand(a), peerJoinCommand(a), peerServicesCommand(a), peerRemoveCommand(a))
	c.Short = "show other meshes, pair with one, or end that"
	return c
}

func peerTokenCommand(a *cli.App) *cobra.Command {
	var req client.PeerTokenRequest
	c := &cobra.Command{
		Use: "token NAME", Short: "make the one-time token with which another mesh becomes the peer NAME", Args: cli.Exactly(1, "NAME, which this mesh calls the other one"),
		Long:    "Run this in the mesh whose servers the other one can reach.",
		Example: "  meshctl peer token site-b --advertise mesh.a.example.com:7400 > site-b.token",
		RunE: a.Query(func(ctx context.Context, api *client.Client, args []string) error {
			token, err := api.PeerToken(ctx, args[0], req)
			if err != nil {
				return err
			}
			a.Note("it can be used once, until %s; in the other mesh, run: meshctl peer join NAME --token-file FILE", a.Time(token.Expires))
			t := cli.Table{Columns: []string{"TOKEN", "EXPIRES"}}
			t.Add(token.Token, token.Token, a.Time(token.Expires))
			return a.ShowText(token.Token+"\n", t, token)
		}),
	}
	cli.DurationVar(c, &req.TTL, "ttl", "how long it can be used; 1h if not given, at most 7d")
	c.Flags().StringSliceVar(&req.Advertise, "advertise", nil, "HOST:PORT under which the other mesh reaches these servers, if not their own addresses")
	return c
}

func peerJoinCommand(a *cli.App) *cobra.Command {
	var file string
	c := &cobra.Command{
		Use: "join NAME", Short: "pair with the mesh that made a token, and call it NAME",
		Example: "  meshctl peer join site-a --token-file site-b.token",
		Args: func(_ *cobra.Command, args []string) error {
			if len(args) != 1 || catalog.CheckPeer(args[0]) != nil || file == "" { // not quoted, as one may be the token
				return cli.Usage("give a NAME for the other mesh, such as site-a, and the token with --token-file FILE, or - for standard input")
			}
			return nil
		},
		RunE: a.Query(func(ctx context.Context, api *client.Client, args []string) error {
			token, err := readPeerToken(a.In, file)
			if err != nil {
				return cli.Usage("--token-file can't be read: %v", cmp.Or(errors.Unwrap(err), err))
			}
			status, err := api.JoinPeer(ctx, args[0], client.PeerJoinRequest{Token: token})
			if err != nil {
				return err
			}
			t := cli.Table{Columns: []string{"NAME", "TRUST DOMAIN"}}
			t.Add("peer/"+args[0], args[0], status.TrustDomain)
			return a.ShowText(terminal.Sprintf("peer %s: paired with %s\n", args[0], status.TrustDomain), t, status)
		}),
	}
	c.Flags().StringVar(&file, "token-file", "", "the file with the token; - is standard input")
	return c
}

// readPeerToken also drops the line breaks that email puts into a token of this length.
func readPeerToken(stdin io.Reader, file string) (string, error) {
	text, err := credential.ReadFileOrStdin(file, stdin)
	return string(slices.DeleteFunc(text, func(b byte) bool { return b <= ' ' || b > '~' })), err
}

func peerRemoveCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use: "remove NAME", Short: "end a peering in both meshes, and cut its connections", Args: cli.Exactly(1, "NAME"),
		ValidArgsFunction: cli.Complete(1, a.NamesOf(client.KindPeer)),
		RunE: func(c *cobra.Command, args []string) error {
			remove := DeleteCommand(a)
			remove.SetContext(c.Context())
			return remove.RunE(remove, []string{string(client.KindPeer), args[0]})
		},
	}
}

func peerServicesCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use: "services", Short: "show the services that peers export to this mesh", Args: cli.NoArgs,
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
	}
}

// importItem shows a peer's service as one of this mesh. While the peer is out of reach, its instances are stale.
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
	imports, _ := api.Imports(ctx) // older servers have none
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
	return []string{
		i.Name, st.TrustDomain, string(st.State), a.Age(st.Since), roundTrip, strconv.Itoa(st.Imported), strconv.Itoa(st.Exported),
		fmt.Sprintf("%d here, %d there", st.Gateways, st.PeerGateways), cmp.Or(st.Error, st.NoWay), strings.Join(spec.Direct, ","),
	}
}

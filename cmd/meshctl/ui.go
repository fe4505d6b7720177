package main

import (
	"context"
	"fmt"
	"net/http"
	"time"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/ui"
)

func uiCommand(a *cli.App) *cobra.Command {
	var port uint16
	c := &cobra.Command{
		Use: "ui", Short: "print a link to the web UI, and serve it until Ctrl-C", Args: cli.NoArgs,
		Long: `ui serves the web UI of the servers on 127.0.0.1, and prints a link to it. The
browser needs neither a certificate nor a token: meshctl verifies the servers, and
calls them with your rights. Whoever has the link on this machine has those
rights until the command ends.`,
		Example: "  meshctl ui\n  ssh -t -L 7480:127.0.0.1:7480 server-1 sudo meshctl ui --port 7480",
		RunE: a.Query(func(ctx context.Context, api *client.Client, _ []string) error {
			if err := hasUI(ctx, api); err != nil {
				return err
			}
			gateway, err := ui.Listen(ctx, port, api)
			if err != nil {
				return fmt.Errorf("%w\n  → choose another --port", err)
			}
			_, _ = fmt.Fprintln(a.Err, "Open this link. It has your rights, and works until you press Ctrl-C.")
			_, _ = fmt.Fprintln(a.Out, gateway.Link())
			return gateway.Run(ctx)
		}),
	}
	c.Flags().Uint16Var(&port, "port", 0, fmt.Sprintf("port on 127.0.0.1; %d if not given, or a free one if that is taken", ui.DefaultPort))
	return c
}

// hasUI finds in the terminal what would be a riddle in the browser.
func hasUI(ctx context.Context, api *client.Client) error {
	if _, err := api.Whoami(ctx); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, ui.Path, nil)
	if err != nil {
		return err
	}
	resp, err := api.RoundTrip(req)
	if err != nil {
		return err
	}
	_ = resp.Body.Close() // only the status matters
	if resp.StatusCode != http.StatusOK {
		return cli.Fail(cli.ExitNotFound, "the server has no web UI\n  → upgrade it, or remove enabled = false from the block ui of its server.hcl")
	}
	return nil
}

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
		Use: "ui", Short: "Serve the web UI locally and print a link to it", Args: cli.NoArgs,
		Long: `Serve the web UI on 127.0.0.1 until you press Ctrl-C, and print a link to it. The
browser needs no certificate or token, because meshctl verifies the servers and
calls them with your credentials. While the command runs, anyone on this machine
who has the link has your permissions.

Exits with code 4 if the server has no web UI.`,
		Example: "  meshctl ui\n  ssh -t -L 7480:127.0.0.1:7480 server-1 sudo meshctl ui --port 7480",
		RunE: a.Query(func(ctx context.Context, api *client.Client, _ []string) error {
			if err := hasUI(ctx, api); err != nil {
				return err
			}
			if err := a.ProtectOutput(); err != nil { // the link is a credential
				return err
			}
			gateway, err := ui.Listen(ctx, port, api)
			if err != nil {
				return fmt.Errorf("%w\n  → choose another --port", err)
			}
			a.StopProgress()
			_, _ = fmt.Fprintln(a.Err, "Open this link in a browser. It grants your permissions and works until you press Ctrl-C.")
			_, _ = fmt.Fprintln(a.Out, gateway.Link())
			return gateway.Run(ctx)
		}),
	}
	c.Flags().Uint16Var(&port, "port", 0, fmt.Sprintf("port to listen on (default: %d, or a free port if that is in use)", ui.DefaultPort))
	return c
}

// hasUI checks that the UI is usable, so that problems that are hard to diagnose in a browser are reported in the terminal.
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
		return cli.Fail(cli.ExitNotFound, "the server has no web UI\n  → remove enabled = false from the ui block of its server.hcl")
	}
	return nil
}

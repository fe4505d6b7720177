package main

import (
	"io"
	"path/filepath"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/proxy/envoy"
)

func envoyCommand(a *cli.App) *cobra.Command {
	var host cli.Agent
	var admin string
	c := &cobra.Command{
		Use: "bootstrap", Short: "print the file that Envoy starts with on this host", Args: cli.NoArgs,
		Long: `bootstrap prints the configuration with which Envoy gets all else from the agent
of this host. That needs program = "envoy" in the block proxy of agent.hcl. The
file has no secrets, and stays the same when the mesh changes.

Start Envoy with a short drain time: that is how long a deny takes to cut open
connections.`,
		Example: "  meshctl envoy bootstrap > envoy.json\n  envoy -c envoy.json --drain-time-s 2 --drain-strategy immediate",
		RunE: func(cmd *cobra.Command, _ []string) error {
			if admin != "" && !filepath.IsAbs(admin) {
				return cli.Usage("--admin-socket %q: write the absolute path of a unix socket", admin)
			}
			st, err := host.Status(cmd.Context())
			if err != nil {
				return err
			}
			if st.ProxyProgram != catalog.ProgramEnvoy {
				return cli.Fail(cli.ExitError, "the agent of %s serves mesh-proxy\n  → write proxy { program = \"envoy\" } into agent.hcl, and restart the agent", st.Node)
			}
			_, err = io.WriteString(a.Out, envoy.Bootstrap(st.Node, st.ProxySocket, admin))
			return err
		},
	}
	host.Flag(c)
	c.Flags().StringVar(&admin, "admin-socket", "", "serve Envoy's administration and metrics on this unix socket")
	return cli.Group(&cobra.Command{Use: "envoy", Short: "run Envoy in the place of mesh-proxy"}, c)
}

package main

import (
	"fmt"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/cmd/meshctl/authority"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/cmd/meshctl/doctor"
	"github.com/meshd/meshd/cmd/meshctl/ingress"
	"github.com/meshd/meshd/cmd/meshctl/resource"
	"github.com/meshd/meshd/cmd/meshctl/traffic"
	"github.com/meshd/meshd/server/client"
)

func rootCommand(a *cli.App) *cobra.Command {
	root := cli.Group(&cobra.Command{
		Use:   "meshctl",
		Short: "operate a meshd service mesh",
		Long: `meshctl operates a meshd service mesh. Begin with these:

  meshctl check                     what is wrong, and what to do about it
  meshctl services                  what there is, and whether it is healthy
  meshctl intention allow web api   let web call api
  meshctl explain web api           whether a call arrives, and why not
  meshctl apply -f mesh.hcl         make the mesh as files say
  meshctl ui                        see all that in a browser

It finds the servers by --addr, MESH_ADDR, the context that "meshctl login" made,
or the admin socket of a server on this machine. Over the network it needs the
context's, or MESH_TOKEN or MESH_TOKEN_FILE, and MESH_CACERT, the roots that
"meshctl ca roots" prints on a server.

Exit codes: 0 ok, allowed · 1 error · 2 usage, invalid file · 3 denied, check
failed · 4 not found · 5 permission · 6 unreachable, no leader · 7 conflict ·
8 outcome unknown (repeating is safe) · 130 interrupted.`,
		SilenceErrors: true,
		SilenceUsage:  true,
		Version:       a.Version,
	}, commands(a)...)
	root.SetVersionTemplate("meshctl {{.Version}}\n") // as the command version has it
	root.SetIn(a.In)
	root.SetOut(a.Out)
	root.SetErr(a.Err)
	a.Flags(root)
	completions(a, root)
	root.InitDefaultCompletionCmd()
	return root
}

// commands are those of the first level, in the order of --help: what there is, what
// may call what, files, hosts at work, access, and the servers.
func commands(a *cli.App) []*cobra.Command {
	return []*cobra.Command{
		doctor.CheckCommand(a), resource.ServicesCommand(a), resource.CollectionCommand(a, client.KindInstance), resource.NodesCommand(a), resource.PeersCommand(a),
		doctor.AlertsCommand(a), doctor.MembersCommand(a), resource.GetCommand(a), uiCommand(a),
		resource.IntentionCommand(a), resource.RouteCommand(a), resource.RolloutCommand(a), resource.DrillCommand(a), ingress.Command(a),
		traffic.ExplainCommand(a), traffic.DenialsCommand(a), traffic.TapCommand(a), traffic.TopCommand(a), traffic.EgressCommand(a),
		traffic.FlowsCommand(a), traffic.EdgesCommand(a), traffic.EventsCommand(a),
		resource.ValidateCommand(a), resource.DiffCommand(a), resource.ApplyCommand(a), resource.DeleteCommand(a), resource.ExportCommand(a), importCommand(a),
		runCommand(a), waitCommand(), captureCommand(a), resource.DrainCommand(a), resource.UndrainCommand(a), doctor.ProxyCommand(a), envoyCommand(a), doctor.DebugCommand(a),
		a.LoginCommand(), a.LogoutCommand(), a.ContextCommand(), tokenCommand(a), resource.PolicyCommand(a), resource.RoleCommand(a), canCommand(a), whoamiCommand(a), auditCommand(a),
		authority.Command(a), snapshotCommand(a), operatorCommand(a), manCommand(a), versionCommand(a),
	}
}

func versionCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use: "version", Short: "print the version", Args: cli.NoArgs,
		RunE: func(*cobra.Command, []string) error {
			_, err := fmt.Fprintln(a.Out, "meshctl", a.Version)
			return err
		},
	}
}

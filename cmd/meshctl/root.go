package main

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/cmd/meshctl/authority"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/cmd/meshctl/doctor"
	"github.com/meshd/meshd/cmd/meshctl/ingress"
	"github.com/meshd/meshd/cmd/meshctl/internal/adopt"
	"github.com/meshd/meshd/cmd/meshctl/internal/host"
	"github.com/meshd/meshd/cmd/meshctl/internal/operator"
	"github.com/meshd/meshd/cmd/meshctl/internal/token"
	"github.com/meshd/meshd/cmd/meshctl/resource"
	"github.com/meshd/meshd/cmd/meshctl/traffic"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/client"
)

func rootCommand(a *cli.App) *cobra.Command {
	root := cli.Group(&cobra.Command{
		Use:   "meshctl",
		Short: "Operate a meshd service mesh",
		Long: `meshctl operates a meshd service mesh.

On a server, it uses the local admin socket. On any other machine, run
"meshctl login" first, or set MESH_ADDR, MESH_CACERT and MESH_TOKEN. Every command
that changes something accepts --dry-run. An empty flag, a repeated flag that
takes one value, and a global flag that the command can't use are errors.

Exit codes: 0 success or allowed, 1 error, 2 invalid usage or file, 3 denied or
check failed, 4 not found, 5 permission denied, 6 unreachable or no leader,
7 conflict, 8 timed out or outcome unknown (safe to retry), 130 interrupted.`,
		Example: `  meshctl check                     # find problems and how to fix them
  meshctl services                  # list services and their health
  meshctl intention allow web api   # allow web to call api
  meshctl explain web api           # find out why a request fails
  meshctl apply -f mesh.hcl         # create or update resources from a file`,
		SilenceErrors: true,
		SilenceUsage:  true,
		Version:       a.Version,
	})
	for _, g := range commandGroups(a) {
		root.AddGroup(&cobra.Group{ID: g.title, Title: g.title + ":"})
		for _, c := range g.commands {
			c.GroupID = g.title
			root.AddCommand(c)
		}
	}
	root.SetHelpCommandGroupID(otherGroup)
	root.SetCompletionCommandGroupID(otherGroup)
	root.SetVersionTemplate("meshctl {{.Version}}\n") // the same as the version command
	root.SetIn(a.In)
	root.SetOut(a.Out)
	root.SetErr(a.Err)
	a.Flags(root)
	root.PersistentPreRunE = func(c *cobra.Command, args []string) error { return checkFlags(a, c, args) }
	completions(a, root)
	addCompletionCommand(root)
	return root
}

// A commandGroup is a section of the overview in --help.
type commandGroup struct {
	title    string
	commands []*cobra.Command
}

const otherGroup = "Other commands"

// commandGroups returns the top-level commands grouped by task, with the most common first.
func commandGroups(a *cli.App) []commandGroup {
	return []commandGroup{
		{"Check the mesh", slices.Concat(
			visible(doctor.CheckCommand(a), resource.ServicesCommand(a), resource.CollectionCommand(a, client.KindInstance), resource.NodesCommand(a)),
			visible(doctor.AlertsCommand(a), traffic.EventsCommand(a), resource.GetCommand(a), cli.Reads(uiCommand(a))),
		)},
		{"Inspect traffic", slices.Concat(
			visible(traffic.TopCommand(a)),
			withRelated(traffic.TapCommand(a), traffic.DenialsCommand(a)),
			withRelated(traffic.FlowsCommand(a), alias(traffic.EdgesCommand(a), "service-map"), traffic.EgressCommand(a)),
			visible(traffic.ExplainCommand(a)),
		)},
		{"Control traffic", visible(
			alias(resource.IntentionCommand(a), "intentions"), alias(resource.RolloutCommand(a), "canary"), resource.RouteCommand(a),
			alias(resource.DrillCommand(a), "fault"), ingress.Command(a), resource.PeersCommand(a), adopt.Command(a),
		)},
		{"Manage configuration", visible(
			resource.ApplyCommand(a), resource.DiffCommand(a), resource.ValidateCommand(a), resource.DeleteCommand(a), importCommand(a), resource.ExportCommand(a),
		)},
		{"Operate hosts", slices.Concat(
			visible(resource.DrainCommand(a), resource.UndrainCommand(a), host.CaptureCommand(a)),
			withRelated(a.Writes(host.RunCommand(a)), cli.Reads(host.WaitCommand(a))),
			withRelated(doctor.ProxyCommand(a), host.EnvoyCommand(a)),
			visible(doctor.DebugCommand(a)),
		)},
		{"Manage access", visible(
			cli.LoginCommand(a), cli.LogoutCommand(a), cli.ContextCommand(a), cli.Reads(token.WhoamiCommand(a)), cli.Reads(token.CanCommand(a)),
			token.Command(a), resource.PolicyCommand(a), resource.RoleCommand(a), operator.AuditCommand(a),
		)},
		{"Operate servers", visible(alias(doctor.MembersCommand(a), "servers"), operator.SnapshotCommand(a), authority.Command(a), operator.Command(a))},
		{otherGroup, visible(cli.Reads(versionCommand(a)), a.Writes(manCommand(a)))},
	}
}

func visible(commands ...*cobra.Command) []*cobra.Command { return commands }

// withRelated hides specialized commands from the overview, and makes sure that the help of the primary command mentions them.
// They keep their help, completion and man pages.
func withRelated(primary *cobra.Command, related ...*cobra.Command) []*cobra.Command {
	var list strings.Builder
	for _, c := range related {
		c.Hidden = true
		if !strings.Contains(primary.Long, "meshctl "+c.Name()) {
			fmt.Fprintf(&list, "\n  meshctl %s   %s", c.Name(), c.Short)
		}
	}
	if list.Len() > 0 {
		primary.Long = cmp.Or(primary.Long, primary.Short+".") + "\n\nRelated commands:" + list.String()
	}
	return append(visible(primary), related...)
}

// alias adds the name that a command has in other service meshes.
func alias(c *cobra.Command, name string) *cobra.Command {
	if !c.HasAlias(name) {
		c.Aliases = append(c.Aliases, name)
	}
	return c
}

// addCompletionCommand adds cobra's completion command, with examples.
func addCompletionCommand(root *cobra.Command) {
	root.InitDefaultCompletionCmd()
	examples := map[string]string{
		"bash":       "> /etc/bash_completion.d/meshctl",
		"zsh":        "> ~/.zfunc/_meshctl",
		"fish":       "> ~/.config/fish/completions/meshctl.fish",
		"powershell": "> meshctl.ps1",
	}
	for _, c := range root.Commands() {
		if c.Name() != "completion" {
			continue
		}
		c.Short = "Print a shell completion script"
		c.Long = "Print a completion script for your shell. It completes commands, flags, and the names\nof services, nodes and namespaces."
		for _, sub := range c.Commands() {
			cli.Reads(sub).Example = "  " + shell.Command("meshctl completion %s", sub.Name()) + " " + examples[sub.Name()]
		}
	}
}

func versionCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use: "version", Short: "Print the version of meshctl", Args: cli.NoArgs, Example: "  meshctl version",
		RunE: func(*cobra.Command, []string) error {
			t := cli.Table{Columns: []string{"VERSION"}}
			t.Add(a.Version, a.Version)
			return a.ShowText("meshctl "+a.Version+"\n", t, map[string]string{"version": a.Version})
		},
	}
}

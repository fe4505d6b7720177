package resource

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/agent/localapi"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/internal/departure"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/terminal"
	"github.com/meshd/meshd/server/client"
)

// NodesCommand returns the nodes command.
func NodesCommand(a *cli.App) *cobra.Command {
	return CollectionCommand(a, client.KindNode, nodeAllowCommand(a), nodeDenyCommand(a), nodeRemoveCommand(a), leaveCommand(a), releaseCommand(a))
}

func nodeRemoveCommand(a *cli.App) *cobra.Command {
	return a.Writes(&cobra.Command{
		Use: "remove NODE...", Short: "Remove nodes from the mesh permanently", Args: cobra.MinimumNArgs(1),
		Long: `Remove nodes from the mesh, along with their instances and unused join tokens, and
revoke their service certificates. Use this to decommission a host, after draining it.
Its connections are closed, and it has to join again before it can make or receive
calls. This command is equivalent to "meshctl delete node".

Other situations call for a different command:

  meshctl drain NODE            The host is going down for maintenance.
  meshctl nodes leave NODE      The host is off and may return. Deregister its
                                instances, but keep the node.
  meshctl nodes release         Most nodes went down at once and are quarantined.
  meshctl ca revoke node NODE   The host is compromised. Removing it is not enough,
                                because a join rule or a restore can admit it again.`,
		Example:           "  meshctl nodes remove vm-017 --dry-run\n  meshctl nodes remove vm-017 vm-018",
		ValidArgsFunction: cli.Complete(0, a.NamesOf(client.KindNode)),
		RunE: func(cmd *cobra.Command, args []string) error {
			var req client.DeleteRequest
			for _, name := range args {
				// "nodes -o name" prints node/NAME.
				req.Resources = append(req.Resources, client.Ref{Kind: client.KindNode, Parts: []string{strings.TrimPrefix(name, "node/")}})
			}
			return deleteResources(cmd.Context(), a, req)
		},
	})
}

func nodeAllowCommand(a *cli.App) *cobra.Command {
	return a.Writes(&cobra.Command{
		Use: "allow NODE SERVICE...", Short: "Allow a node to run services", Args: cobra.MinimumNArgs(2),
		Long: `Allow a node to register the specified services, receive their traffic, and obtain
their certificates. Specify each as SERVICE, NAMESPACE/SERVICE, NAMESPACE/*, or *.`,
		Example: `  meshctl nodes allow vm-017 billing/db web`,
		RunE: func(cmd *cobra.Command, args []string) error {
			return changeServices(cmd.Context(), a, args, func(have []string, one string) ([]string, error) {
				if indexPattern(have, one) < 0 {
					have = append(have, one)
				}
				return have, nil
			})
		},
	})
}

func nodeDenyCommand(a *cli.App) *cobra.Command {
	return a.Writes(&cobra.Command{
		Use: "deny NODE SERVICE...", Short: "Revoke a node's permission to run services", Args: cobra.MinimumNArgs(2),
		Long: `Remove services from the list that a node is allowed to run. The node's instances
of those services leave the mesh immediately, and the command warns about them.`,
		Example: `  meshctl nodes deny vm-017 billing/db`,
		RunE: func(cmd *cobra.Command, args []string) error {
			return changeServices(cmd.Context(), a, args, func(have []string, one string) ([]string, error) {
				at := indexPattern(have, one)
				if at < 0 {
					for _, pattern := range have {
						if n, err := catalog.ParseName(one); err == nil && catalog.Covers(pattern, n) {
							return nil, cli.Fail(cli.ExitConflict, "node %s is allowed to run %s through the pattern %q: deny that pattern, then allow the services that it should keep", args[0], one, pattern)
						}
					}
					return have, nil
				}
				return slices.Delete(have, at, at+1), nil
			})
		},
	})
}

// changeServices updates the services that a node may run, and leaves the rest of its record unchanged.
func changeServices(ctx context.Context, a *cli.App, args []string, change func(have []string, one string) ([]string, error)) error {
	api, err := a.Client()
	if err != nil {
		return err
	}
	ref := client.Ref{Kind: client.KindNode, Parts: args[:1]}
	item, err := api.Get(ctx, ref)
	if err != nil {
		return err
	}
	// A newer version may have written fields that this one doesn't know.
	var spec map[string]json.RawMessage
	var node catalog.Node
	for _, into := range []any{&spec, &node} {
		if err := json.Unmarshal(item.Spec, into); err != nil {
			return fmt.Errorf("cannot decode node %s with this version of meshctl: %w", args[0], err)
		}
	}
	for _, one := range args[1:] {
		pattern := a.Qualify(one)
		if err := catalog.CheckPattern(pattern); err != nil {
			return cli.Usage("%v", err)
		}
		if node.Services, err = change(node.Services, short(pattern)); err != nil {
			return err
		}
	}
	if spec["services"], err = json.Marshal(node.Services); err != nil {
		return err
	}
	if len(node.Services) == 0 {
		delete(spec, "services")
	}
	text, err := json.Marshal(spec)
	if err != nil {
		return err
	}
	result, err := put(ctx, a, api, ref, text, item.Revision)
	if err != nil {
		return err
	}
	return showResult(a, result)
}

// indexPattern returns the index of the pattern whose short form is one, or -1.
func indexPattern(have []string, one string) int {
	return slices.IndexFunc(have, func(h string) bool { return short(h) == one })
}

// short returns a pattern without the default namespace.
func short(pattern string) string {
	if n, err := catalog.ParseName(pattern); err == nil {
		return n.Short()
	}
	return pattern
}

func leaveCommand(a *cli.App) *cobra.Command {
	var host cli.Agent
	c := &cobra.Command{
		Use: "leave [NODE]", Short: "Deregister a node's instances but keep the node", Args: cobra.MaximumNArgs(1),
		Long: `Deregister a node's instances. Stopping an agent does not deregister them, because
the agent may only be restarting, and callers still use the instances of an
unreachable node as a last resort.

With NODE, the servers deregister the instances of that node. The node must be
disconnected; otherwise the exit code is 7.

Without NODE, the agent on this host deregisters its instances, turns off traffic
capture, and exits. The proxy keeps running to finish requests in progress. Run
this as root or as the agent's user.

When the agent starts again, it registers its instances again, but capture stays
off. To take a host out permanently, use "meshctl nodes remove".`,
		Example: `  meshctl nodes leave vm-017
  sudo meshctl nodes leave`,
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args) == 0 {
				return leaveLocally(cmd.Context(), a, host)
			}
			if err := cli.Exactly(1, "a node")(cmd, args); err != nil {
				return err
			}
			api, err := a.Client()
			if err != nil {
				return err
			}
			result, err := api.Leave(cmd.Context(), args[0])
			if a.DryRun {
				showEffect(a, result)
				a.Warn(result.Warnings)
				return a.FinishDryRun(err, changesOf(result)...)
			}
			if err != nil {
				return err
			}
			if len(result.Changes) == 0 {
				a.Note("node %s has no instances", args[0])
			}
			return showResult(a, result)
		},
	}
	host.Flag(c)
	return a.Writes(c)
}

// leaveLocally makes the agent on this host leave the mesh.
func leaveLocally(ctx context.Context, a *cli.App, host cli.Agent) error {
	before, err := host.Status(ctx)
	if err != nil {
		return err
	}

	a.Warn(departure.Warnings(ctx, departure.Leave, host.Get))

	var would []cli.Change
	for _, instance := range before.Instances {
		would = append(would, cli.Change{Kind: string(client.KindInstance), Name: instance.Service + "/" + instance.ID, Change: client.ChangeDeleted})
	}
	if before.Capture != nil {
		would = append(would, cli.Change{
			Kind: "capture", Name: before.Node, Change: "turned off", Detail: "Protected ports would be open, and egress rules would no longer apply.",
		})
		a.Note("warning: leaving turns capture off: protected ports are open and egress rules no longer apply; if the host rejoins, run meshctl capture on")
	}
	if a.DryRun {
		return a.ShowDryRun(append(would, cli.Change{Kind: "agent", Name: before.Node, Change: "stopped"})...)
	}

	var left localapi.Left
	if err := host.Call(ctx, http.MethodPost, "/v1/agent/leave", &left); err != nil {
		return err
	}

	t := cli.Table{Columns: []string{"NODE", "INSTANCES"}}
	t.Add("node/"+left.Node, left.Node, strconv.Itoa(left.Instances))

	return a.ShowText(terminal.Sprintf("node %s has left and its agent is stopping; instances deregistered: %d\n", left.Node, left.Instances), t, left)
}

func releaseCommand(a *cli.App) *cobra.Command {
	return a.Writes(&cobra.Command{
		Use: "release", Short: "Mark quarantined nodes as unreachable", Args: cli.NoArgs,
		Long: `If a mesh has more than five nodes and more than half of them stop responding at
once, the network is the likely cause. The servers then quarantine those nodes:
they still count as connected, and their instances keep receiving traffic.
"meshctl members" and "meshctl check --all" report quarantined nodes.

The quarantine ends automatically when the nodes reconnect, or when their callers
confirm that they are down. If no connected host calls them and you know that they
are down, run this command to mark them as unreachable.`,
		Example: `  meshctl nodes release --dry-run
  meshctl nodes release`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			api, err := a.Client()
			if err != nil {
				return err
			}
			released, err := api.ReleaseNodes(cmd.Context())
			if a.DryRun {
				return previewRelease(a, released.Nodes, err)
			}
			if err != nil {
				return err
			}
			if len(released.Nodes) == 0 && a.Human() {
				a.Note("no nodes are quarantined")
				return nil
			}
			t := cli.Table{Columns: []string{"NODE"}}
			for _, node := range released.Nodes {
				t.Add("node/"+node, node)
			}
			return a.ShowText(terminal.Sprintf("released: %s\n", strings.Join(released.Nodes, ", ")), t, released)
		},
	})
}

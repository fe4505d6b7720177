package resource

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/agent/localapi"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/server/client"
)

// NodesCommand returns the command nodes.
func NodesCommand(a *cli.App) *cobra.Command {
	return CollectionCommand(a, client.KindNode, nodeAllowCommand(a), nodeDenyCommand(a), leaveCommand(a), releaseCommand(a))
}

func nodeAllowCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use: "allow NODE SERVICE...", Short: "let a node run services", Args: cobra.MinimumNArgs(2),
		Long: `allow lets a node register the services, receive traffic for them and get their
certificates. SERVICE is SERVICE, NAMESPACE/SERVICE, NAMESPACE/* or *.`,
		Example: "  meshctl node allow vm-017 billing/db web",
		RunE: func(cmd *cobra.Command, args []string) error {
			return changeServices(cmd.Context(), a, args, func(have []string, one string) ([]string, error) {
				if indexPattern(have, one) < 0 {
					have = append(have, one)
				}
				return have, nil
			})
		},
	}
}

func nodeDenyCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use: "deny NODE SERVICE...", Short: "take back what allow said", Args: cobra.MinimumNArgs(2),
		Long: `deny takes services out of what a node may run. What it runs of them is taken out
of the mesh at once; a warning says so.`,
		Example: "  meshctl node deny vm-017 billing/db",
		RunE: func(cmd *cobra.Command, args []string) error {
			return changeServices(cmd.Context(), a, args, func(have []string, one string) ([]string, error) {
				at := indexPattern(have, one)
				if at < 0 {
					for _, pattern := range have {
						if n, err := catalog.ParseName(one); err == nil && catalog.Covers(pattern, n) {
							return nil, cli.Fail(cli.ExitConflict, "node %s may run %s by %q: deny that, and allow what is left of it", args[0], one, pattern)
						}
					}
					return have, nil
				}
				return slices.Delete(have, at, at+1), nil
			})
		},
	}
}

// changeServices changes what a node may run, and nothing else of its record.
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
			return fmt.Errorf("node %s: this version cannot read it: %w", args[0], err)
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
	result, err := api.Put(ctx, ref, text, item.Revision)
	if err != nil {
		return err
	}
	return showResult(a, result)
}

// indexPattern finds a pattern in its short form.
func indexPattern(have []string, one string) int {
	return slices.IndexFunc(have, func(h string) bool { return short(h) == one })
}

// short is a pattern as people write it: without the default namespace.
func short(pattern string) string {
	if n, err := catalog.ParseName(pattern); err == nil {
		return n.Short()
	}
	return pattern
}

func leaveCommand(a *cli.App) *cobra.Command {
	var host cli.Agent
	c := &cobra.Command{
		Use: "leave [NODE]", Short: "take the instances of a node out of the catalog", Args: cobra.MaximumNArgs(1),
		Long: `leave takes the instances of a node out of the catalog: an agent that stops
deregisters nothing, as it may be an upgrade, and a node that is out of touch is
still called where nothing better is left.

With a name it asks the servers, who refuse it for a node that is connected.
Without one it asks the agent of this host, which leaves and ends; that takes
root, or the agent's user. The proxy stays and finishes what is under way, and
capture is turned off.

The node may come back, and then registers anew; to keep it out, delete it.`,
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args) == 0 {
				before, _ := host.Status(cmd.Context()) // the next call fails in the same way
				var left localapi.Left
				if err := host.Call(cmd.Context(), http.MethodPost, "/v1/agent/leave", &left); err != nil {
					return err
				}
				if before.Capture != nil {
					a.Note("warning: leaving turns capture off: protected ports are open, and egress rules don't apply; if the host comes back, run meshctl capture on")
				}
				_, err := fmt.Fprintf(a.Out, "node %s has left, its agent ends; instances taken out: %d\n", left.Node, left.Instances)
				return err
			}
			if err := cli.Exactly(1, "a node")(cmd, args); err != nil {
				return err
			}
			api, err := a.Client()
			if err != nil {
				return err
			}
			result, err := api.Leave(cmd.Context(), args[0])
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
	return c
}

func releaseCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use: "release", Short: "let nodes be out of touch that are held back", Args: cli.NoArgs,
		Long: `release lets nodes be declared out of touch that the servers hold back: when more
than half of all nodes fall silent at once, it is rather the network than the
nodes, and their instances are used as before until they are back, or until you
say that they are really gone.`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			api, err := a.Client()
			if err != nil {
				return err
			}
			released, err := api.ReleaseNodes(cmd.Context())
			if err != nil {
				return err
			}
			if len(released.Nodes) == 0 {
				a.Note("no node is held back")
				return nil
			}
			_, err = fmt.Fprintf(a.Out, "released: %s\n", strings.Join(released.Nodes, ", "))
			return err
		},
	}
}

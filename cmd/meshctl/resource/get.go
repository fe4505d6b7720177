package resource

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/cmd/meshctl/doctor"
	"github.com/meshd/meshd/server/client"
)

// getFlags holds the flags of get and its short forms.
type getFlags struct {
	labels []string
	prefix string
	all    bool
	watch  bool
	stale  bool
}

func (l *getFlags) flags(c *cobra.Command) {
	f := c.Flags()
	f.StringArrayVarP(&l.labels, "selector", "l", nil, "filter nodes by label, as NAME=VALUE or NAME (repeatable)")
	f.StringVar(&l.prefix, "prefix", "", "filter by name prefix (the service name for instances, the destination for intentions)")
	f.BoolVarP(&l.all, "all-namespaces", "A", false, "list all namespaces, even if MESH_NAMESPACE is set")
	f.BoolVar(&l.stale, "stale", false, "allow a stale read from any server, even without a quorum")
	cli.WatchFlag(c, &l.watch)
}

// selection returns the filter to send to the servers for a kind.
func (l *getFlags) selection(a *cli.App, kind client.Kind) client.Selection {
	sel := client.Selection{Prefix: l.prefix, Labels: l.labels}
	if len(kind.Parts()) > 1 && !l.all {
		sel.Namespace = a.CurrentNamespace()
	}
	return sel
}

// GetCommand returns the get command.
func GetCommand(a *cli.App) *cobra.Command {
	var l getFlags
	c := &cobra.Command{
		Use:   "get KIND [NAME]",
		Short: "List or show resources of any kind",
		Long: `List the resources of a kind, or show one by name. An intention is identified by its
source and destination. With -o yaml, the output is a manifest that you can pass to
"meshctl apply".

With --watch and -o json, each line has an "item" and a "change", which is present,
created, updated, or deleted. With --stale, the command reports how old the data
may be.

KIND is one of the following, in singular or plural form:

` + kindList(),
		Example: `  meshctl get services
  meshctl get nodes -l rack=r1 --watch
  meshctl get node vm-017 -o yaml
  meshctl get intention web api`,
		Args: func(_ *cobra.Command, args []string) error {
			if len(args) == 0 {
				return cli.Usage("missing resource kind: must be one of %s", strings.Join(Collections(), ", "))
			}
			return nil
		},
		RunE: func(cmd *cobra.Command, args []string) error {
			if args[0] == "members" || args[0] == "member" {
				if len(args) > 1 {
					return cli.Usage("get members does not accept a name, got %q", args[1])
				}
				if err := a.RejectNamespace("members have no namespace"); err != nil {
					return err
				}
				return doctor.Members(cmd.Context(), a, l.watch)
			}
			kind, err := ParseKind(args[0])
			if err != nil {
				return err
			}
			return l.get(cmd.Context(), a, kind, args[1:])
		},
	}
	l.flags(c)
	return cli.Reads(c)
}

// kindList formats the kinds for help text, a few on each line.
func kindList() string {
	var lines []string
	for some := range slices.Chunk(Collections(), 6) {
		lines = append(lines, "  "+strings.Join(some, ", "))
	}
	return strings.Join(lines, ",\n")
}

// collectionHelp has the help text of each short form of get.
var collectionHelp = map[client.Kind]struct{ short, long, example string }{
	client.KindService: {
		"List services and their health",
		`List services with their ports and instance counts, or show one service. Problems
that hosts report for a service are listed below the table.`,
		"  meshctl services\n  meshctl services api -o yaml\n  meshctl services --watch",
	},
	client.KindInstance: {
		"List service instances and their health",
		`List all instances, or the instances of the service NAME. Use -o wide to add each
instance's weight, zone, ports, tags, health checks, version, and metadata. The
version is the value of the "version" metadata key.`,
		"  meshctl instances\n  meshctl instances api -o wide",
	},
	client.KindNode: {
		"List and manage nodes",
		`List nodes, or show one node. Problems that a host reports, and its old proxy
processes, are listed below the table.

For maintenance, use "meshctl drain" and "meshctl undrain". To take a host out of
the mesh permanently, use "meshctl nodes remove".`,
		"  meshctl nodes\n  meshctl nodes -l rack=r1 -o wide\n  meshctl nodes remove vm-017",
	},
	client.KindPeer: {
		"List, add, and remove peer meshes",
		`List peer meshes with their state, round-trip time, imported and exported services,
and mesh gateways, or show one peer.

To add a peer, run "meshctl peers token" in one mesh and "meshctl peers join" in the
other.`,
		"  meshctl peers\n  meshctl peers site-b -o wide",
	},
}

// CollectionCommand returns the short form of get for one kind: "meshctl services" is
// "meshctl get services".
func CollectionCommand(a *cli.App, kind client.Kind, sub ...*cobra.Command) *cobra.Command {
	var l getFlags
	help := collectionHelp[kind]
	c := &cobra.Command{
		Use: kind.Collection() + " [NAME]", Aliases: []string{string(kind)}, Args: cobra.MaximumNArgs(1),
		Short: help.short, Long: help.long, Example: help.example,
		RunE: func(cmd *cobra.Command, args []string) error { return l.get(cmd.Context(), a, kind, args) },
	}
	l.flags(c)
	c.AddCommand(sub...)
	return cli.Reads(c)
}

func (l getFlags) get(ctx context.Context, a *cli.App, kind client.Kind, names []string) error {
	if err := checkNamespaced(a, kind); err != nil {
		return err
	}
	if l.all {
		if err := a.RejectNamespace("-A lists all namespaces"); err != nil {
			return err
		}
	}
	api, err := a.QueryClient()
	if err != nil {
		return err
	}
	if l.stale {
		if l.watch {
			return cli.Usage("--stale and --watch cannot be used together")
		}
		age := time.Duration(0)
		api = api.Stale(func(one time.Duration) { age = max(age, one) })
		defer func() {
			if age >= time.Second {
				a.Note("this data may be up to %s old: the responding server has had no contact with a leader for that long", age.Round(time.Second))
			}
		}()
	}
	sel, keep := l.selection(a, kind), func(client.Item) bool { return true }
	if len(names) > 0 {
		if len(l.labels) > 0 || l.prefix != "" {
			return cli.Usage("--selector and --prefix filter lists and cannot be combined with the name %q", strings.Join(names, " "))
		}
		if peer, _ := catalog.CutPeer(names[0]); peer != "" && kind != client.KindIntention {
			return cli.Usage("%s belongs to a peer mesh: list imported services with meshctl peer services", names[0])
		}
		ref, group, err := parseRef(a, kind, names)
		if err != nil {
			return err
		}
		if !group && !l.watch {
			item, err := api.Get(ctx, ref)
			if err != nil {
				return err
			}
			return showItems(a, kind, addSessionCounts(ctx, a, api, []client.Item{item}))
		}
		sel, keep = selectionOf(ref)
	}
	if l.watch {
		return watch(ctx, a, api, kind, sel, keep)
	}
	list, err := api.List(ctx, kind, sel)
	if err != nil {
		return err
	}
	items := slices.DeleteFunc(list.Items, func(i client.Item) bool { return !keep(i) })
	if len(names) > 0 && len(items) == 0 {
		return notFound(ctx, a, api, kind, names)
	}
	if kind == client.KindService && a.Human() {
		items = append(items, importedServices(ctx, api, sel)...)
	}
	return showItems(a, kind, addSessionCounts(ctx, a, api, items))
}

// notFound returns an error that distinguishes a service without instances from one that doesn't exist.
func notFound(ctx context.Context, a *cli.App, api *client.Client, kind client.Kind, names []string) error {
	ref, _, err := parseRef(a, client.KindService, names)
	if kind == client.KindInstance && err == nil {
		if _, err := api.Get(ctx, ref); err != nil {
			return err
		}
	}
	return cli.Fail(cli.ExitNotFound, "%s has no %s", strings.Join(names, " "), kind.Collection())
}

// selectionOf returns the narrowest selection that includes all resources under ref, and a filter that matches them exactly.
func selectionOf(ref client.Ref) (client.Selection, func(client.Item) bool) {
	sel := client.Selection{Prefix: ref.Parts[0]}
	if len(ref.Parts) > 1 {
		sel = client.Selection{Namespace: ref.Parts[0], Prefix: ref.Parts[1]}
	}
	return sel, func(i client.Item) bool {
		return len(i.Ref.Parts) >= len(ref.Parts) && slices.Equal(i.Ref.Parts[:len(ref.Parts)], ref.Parts)
	}
}

// watch prints the current resources and then every change, until the command is interrupted.
func watch(ctx context.Context, a *cli.App, api *client.Client, kind client.Kind, sel client.Selection, keep func(client.Item) bool) error {
	view := viewOf(kind)
	changes := a.NewChanges(view.columns, view.wide)
	return a.Reconnect(ctx, func(up func() bool) error {
		for event, err := range api.Watch(ctx, kind, sel) {
			if err != nil {
				return err
			}
			name := string(kind) + "/" + event.Item.Name
			switch event.Type {
			case client.EventReset:
				changes.Reset()
			case client.EventPut:
				if keep(event.Item) {
					err = changes.Put(name, event.Item, func() ([]string, error) { return view.row(a, event.Item) })
				}
			case client.EventDelete:
				err = changes.Delete(name)
			case client.EventPosition:
				up()
				err = changes.Complete()
			}
			if err != nil {
				return err
			}
		}
		return nil
	})
}

func showItems(a *cli.App, kind client.Kind, items []client.Item) error {
	view := viewOf(kind)
	t := cli.Table{Columns: view.columns, Wide: view.wide}
	for _, i := range items {
		row, err := view.row(a, i)
		if err != nil {
			return err
		}
		t.Add(string(kind)+"/"+i.Name, row...)
	}
	if a.Format == "yaml" {
		return showManifests(a, items)
	}
	if err := a.Show(t, items); err != nil {
		return err
	}
	noteProblems(a, kind, items)
	noteOldProxies(a, items)
	return nil
}

// showManifests prints resources as manifests that apply accepts. Instances and sets use the same format, although apply rejects them.
func showManifests(a *cli.App, items []client.Item) error {
	for n, i := range items {
		i.Spec = portableSpec(a, i.Kind, i.Spec)
		text, err := manifestYAML(i)
		if err != nil {
			return fmt.Errorf("cannot decode %s %s with this version of meshctl: %w", i.Kind, i.Name, err)
		}
		if n > 0 {
			text = append([]byte("---\n"), text...)
		}
		if _, err := a.Out.Write(text); err != nil {
			return err
		}
	}
	return nil
}

// manifestYAML formats a stored resource without validating it, because an earlier version may have accepted what this one rejects.
func manifestYAML(i client.Item) ([]byte, error) {
	for _, form := range client.Forms() {
		if form.Kind != i.Kind {
			continue
		}

		spec := reflect.New(form.Type).Interface()
		decoder := json.NewDecoder(bytes.NewReader(i.Spec))
		decoder.DisallowUnknownFields() // the manifest would lack them
		if err := decoder.Decode(spec); err != nil {
			return nil, err
		}

		return manifest.Resource{Kind: string(i.Kind), Value: spec}.YAML()
	}

	var spec map[string]any
	if err := json.Unmarshal(i.Spec, &spec); err != nil {
		return nil, err
	}

	spec["kind"] = i.Kind

	return manifest.YAML(spec)
}

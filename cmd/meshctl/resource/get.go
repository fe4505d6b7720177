package resource

import (
	"context"
	"encoding/json"
	"fmt"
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
	f.StringArrayVarP(&l.labels, "selector", "l", nil, `only nodes with the label: "name=value", or "name"; may be repeated`)
	f.StringVar(&l.prefix, "prefix", "", "only names that begin so; for instances that of the service, for intentions of the destination")
	f.BoolVarP(&l.all, "all-namespaces", "A", false, "of every namespace, whatever MESH_NAMESPACE says")
	f.BoolVar(&l.stale, "stale", false, "take what the server has that answers: it may be old, and needs no majority of the servers")
	cli.WatchFlag(c, &l.watch)
}

// selection returns the part of a kind that the servers are asked for.
func (l *getFlags) selection(a *cli.App, kind client.Kind) client.Selection {
	sel := client.Selection{Prefix: l.prefix, Labels: l.labels}
	if len(kind.Parts()) > 1 && !l.all {
		sel.Namespace = a.CurrentNamespace()
	}
	return sel
}

// GetCommand returns the command get.
func GetCommand(a *cli.App) *cobra.Command {
	var l getFlags
	c := &cobra.Command{
		Use:   "get KIND [NAME]",
		Short: "show resources: " + strings.Join(Collections(), ", "),
		Example: `  meshctl get services
  meshctl get nodes -l rack=r1 --watch
  meshctl get node vm-017 -o yaml
  meshctl get intention web api`,
		Args: func(_ *cobra.Command, args []string) error {
			if len(args) == 0 {
				return cli.Usage("which kind? one of %s", strings.Join(Collections(), ", "))
			}
			return nil
		},
		RunE: func(cmd *cobra.Command, args []string) error {
			if args[0] == "members" || args[0] == "member" {
				if len(args) > 1 {
					return cli.Usage("get members takes no name, got %q", args[1])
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
	return c
}

// CollectionCommand returns the short form of get for one kind: "meshctl services" is
// "meshctl get services".
func CollectionCommand(a *cli.App, kind client.Kind, sub ...*cobra.Command) *cobra.Command {
	var l getFlags
	c := &cobra.Command{
		Use: kind.Collection() + " [NAME]", Aliases: []string{string(kind)}, Short: "show " + kind.Collection(), Args: cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error { return l.get(cmd.Context(), a, kind, args) },
	}
	l.flags(c)
	c.AddCommand(sub...)
	return c
}

func (l getFlags) get(ctx context.Context, a *cli.App, kind client.Kind, names []string) error {
	api, err := a.QueryClient()
	if err != nil {
		return err
	}
	if l.stale {
		if l.watch {
			return cli.Usage("--stale and --watch exclude each other: what is old has no changes")
		}
		age := time.Duration(0)
		api = api.Stale(func(one time.Duration) { age = max(age, one) })
		defer func() {
			if age >= time.Second {
				a.Note("this may be %s old: the server that answered has not heard from a leader since", age.Round(time.Second))
			}
		}()
	}
	sel, keep := l.selection(a, kind), func(client.Item) bool { return true }
	if len(names) > 0 {
		if len(l.labels) > 0 || l.prefix != "" {
			return cli.Usage("--selector and --prefix are for lists; %q names what to show", strings.Join(names, " "))
		}
		if peer, _ := catalog.CutPeer(names[0]); peer != "" && kind != client.KindIntention {
			return cli.Usage("%s belongs to a peer: meshctl peer services shows what this mesh knows of it", names[0])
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
			return showItems(a, kind, []client.Item{item})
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
	return showItems(a, kind, items)
}

// notFound says that a service has no instances, or that it does not exist.
func notFound(ctx context.Context, a *cli.App, api *client.Client, kind client.Kind, names []string) error {
	ref, _, err := parseRef(a, client.KindService, names)
	if kind == client.KindInstance && err == nil {
		if _, err := api.Get(ctx, ref); err != nil {
			return err
		}
	}
	return cli.Fail(cli.ExitNotFound, "%s has no %s", strings.Join(names, " "), kind.Collection())
}

// selectionOf returns the smallest selection that holds all resources below ref, and a
// filter for them.
func selectionOf(ref client.Ref) (client.Selection, func(client.Item) bool) {
	sel := client.Selection{Prefix: ref.Parts[0]}
	if len(ref.Parts) > 1 {
		sel = client.Selection{Namespace: ref.Parts[0], Prefix: ref.Parts[1]}
	}
	return sel, func(i client.Item) bool {
		return len(i.Ref.Parts) >= len(ref.Parts) && slices.Equal(i.Ref.Parts[:len(ref.Parts)], ref.Parts)
	}
}

// watch shows what there is and then every change, until the command is interrupted.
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
	return nil
}

// showManifests prints what apply reads back; instances and sets, which apply
// does not take, in the same form.
func showManifests(a *cli.App, items []client.Item) error {
	for n, i := range items {
		text, err := manifestYAML(i)
		if err != nil {
			return fmt.Errorf("%s %s: this version cannot read it: %w", i.Kind, i.Name, err)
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

func manifestYAML(i client.Item) ([]byte, error) {
	var spec map[string]any
	if err := json.Unmarshal(i.Spec, &spec); err != nil {
		return nil, err
	}
	spec["kind"] = i.Kind
	if i.Kind == client.KindInstance || i.Kind == client.KindSet {
		return manifest.YAML(spec)
	}
	text, err := json.Marshal(spec)
	if err != nil {
		return nil, err
	}
	resources, err := manifest.Load("stored.json", text, Kinds())
	if err != nil {
		return nil, err
	}
	return resources[0].YAML()
}

package resource

import (
	"cmp"
	"context"
	"slices"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/client"
)

// intentionFilter holds the flags of intention list.
type intentionFilter struct {
	source, destination string
	exact               bool
}

func listIntentions(a *cli.App) *cobra.Command {
	var f intentionFilter

	c := &cobra.Command{
		Use: "list", Short: "List intentions", Args: cli.Exactly(0, "no arguments (use --src and --dst)"),
		Long: `List intentions. With --dst or --src, list every intention that applies to those
calls, including wildcards, labels and peers, in order of precedence. The first
enforced intention that matches a call decides it.

Those intentions may also apply to other services. To edit or delete only the ones
that name the source or destination, add --exact. To show a single intention, use
"meshctl intention get SRC DST".`,
		Example: `  meshctl intention list
  meshctl intention list --dst api -o wide`,
		RunE: a.Query(func(ctx context.Context, api *client.Client, _ []string) error { return f.list(ctx, a, api) }),
	}
	c.Flags().StringVar(&f.source, "src", "", "list the intentions that apply to calls from this source")
	c.Flags().StringVar(&f.destination, "dst", "", "list the intentions that apply to calls to this destination")
	c.Flags().BoolVar(&f.exact, "exact", false, "list only the intentions that name --src and --dst exactly")

	return cli.Reads(c)
}

func (f intentionFilter) list(ctx context.Context, a *cli.App, api *client.Client) error {
	key, err := intentionKey(a, cmp.Or(f.source, "*"), cmp.Or(f.destination, "*"))
	if err != nil {
		return err
	}

	complete := !f.exact && f.source+f.destination != ""
	if complete {
		found, err := api.ApplicableIntentions(ctx, a.Qualify(f.source), a.Qualify(f.destination))
		if err == nil {
			return showApplicable(a, found)
		}
		if client.CodeOf(err) != client.CodeNotFound {
			return err
		}
	}

	items, err := f.exactMatches(ctx, a, api, key)
	if err != nil {
		return err
	}

	// Only for 0.7.0: the next release can drop this. For a missing namespace, exactMatches has failed too.
	if complete {
		a.Warn([]string{"the list is incomplete: the server is too old to include the wildcards, labels and peers that apply"})
	}

	return showItems(a, client.KindIntention, items)
}

// exactMatches returns the intentions that have the filter's source and destination, which key holds in parsed form.
func (f intentionFilter) exactMatches(ctx context.Context, a *cli.App, api *client.Client, key intentions.Key) ([]client.Item, error) {
	selection := client.Selection{Namespace: a.CurrentNamespace()}
	if f.destination != "" {
		selection = client.Selection{Namespace: key.DestinationNamespace, Prefix: key.Destination}
	}

	list, err := api.List(ctx, client.KindIntention, selection)
	want := client.IntentionRef(key).Parts

	return slices.DeleteFunc(list.Items, func(item client.Item) bool {
		have := item.Ref.Parts
		return f.destination != "" && !slices.Equal(have[:2], want[:2]) || f.source != "" && !slices.Equal(have[2:], want[2:])
	}), err
}

func showApplicable(a *cli.App, found client.ApplicableIntentions) error {
	a.Warn(found.Notes)

	view := viewOf(client.KindIntention)
	table := cli.Table{Columns: view.columns, Wide: view.wide}

	// A CSV file keeps its existing columns in place, and a table has no empty column.
	noteColumn := view.wide
	if a.Format == "csv" {
		noteColumn = len(view.columns)
	}

	withNotes := a.Format == "csv" || slices.ContainsFunc(found.Items, func(i client.ApplicableIntention) bool { return i.Note != "" })
	if withNotes {
		table.Columns = slices.Insert(slices.Clone(view.columns), noteColumn, "NOTE")
		table.Wide++
	}

	var items []client.Item

	for _, intention := range found.Items {
		row, err := view.row(a, intention.Item)
		if err != nil {
			return err
		}
		if withNotes {
			row = slices.Insert(row, noteColumn, intention.Note)
		}

		table.Add(string(client.KindIntention)+"/"+intention.Name, row...)
		items = append(items, intention.Item)
	}

	if a.Format == "yaml" {
		return showManifests(a, items)
	}

	return a.Show(table, found.Items)
}

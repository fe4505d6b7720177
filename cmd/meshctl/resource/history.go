package resource

import (
	"cmp"
	"context"
	"encoding/json"
	"slices"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/client"
)

func historyCommand(a *cli.App) *cobra.Command {
	var sel historyFlags
	c := &cobra.Command{
		Use: "history [SRC DST]", Short: "Show who changed intentions and when, newest first",
		Args: func(c *cobra.Command, args []string) error {
			if len(args) != 0 && len(args) != 2 {
				return cli.Usage("%s requires either SRC DST or no arguments; see %s --help", cli.CommandName(c), c.CommandPath())
			}
			return nil
		},
		Long: `Show the last 2,000 changes to intentions, with the author, time, and reason for
each. All changes made by one command share a revision, which you can pass to
"meshctl intention undo".`,
		Example: "  meshctl intention history web api\n  meshctl intention history --dst api --since 24h",
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args) == 2 {
				if sel.Source != "" || sel.Destination != "" {
					return cli.Usage("specify either SRC DST or --src and --dst, not both")
				}
				sel.Source, sel.Destination = args[0], args[1]
			}
			history, err := sel.read(cmd.Context(), a, (*client.Client).History)
			if err != nil {
				return err
			}
			return showHistory(a, history)
		},
	}
	f := c.Flags()
	f.StringVar(&sel.Source, "src", "", "filter by source")
	f.StringVar(&sel.Destination, "dst", "", "filter by destination")
	sel.define(c)
	return cli.Reads(c)
}

// historyFlags holds the flags that filter a history.
type historyFlags struct {
	client.HistorySelection
	since string
}

func (f *historyFlags) define(c *cobra.Command) {
	c.Flags().StringVar(&f.since, "since", "", "show only changes newer than a duration (24h, 7d) or a time (2026-11-22T02:47:00Z)")
	c.Flags().IntVar(&f.Limit, "limit", 100, "maximum number of revisions to show, or 0 for all")
}

// The types of the client methods that read a history and undo a change in it.
type (
	historyMethod func(*client.Client, context.Context, client.HistorySelection) (client.History, error)
	undoMethod    func(*client.Client, context.Context, client.UndoRequest) (client.Result, error)
)

func (f *historyFlags) read(ctx context.Context, a *cli.App, history historyMethod) (h client.History, err error) {
	if err := a.CheckFormat(); err != nil {
		return h, err
	}
	sel := f.HistorySelection
	if sel.Since, err = cli.ParseSince(f.since, time.Now()); err != nil {
		return h, err
	}
	if sel.Limit < 0 {
		return h, cli.Usage("invalid --limit %d: must be a positive number, or 0 for all", sel.Limit)
	}
	sel.Source, sel.Destination = a.Qualify(sel.Source), a.Qualify(sel.Destination)
	if sel.Destination == "" {
		sel.Namespace = a.CurrentNamespace()
	}
	api, err := a.Client()
	if err != nil {
		return h, err
	}
	return history(api, ctx, sel)
}

func showHistory(a *cli.App, h client.History) error {
	t := cli.Table{Columns: []string{"REVISION", "TIME", "BY", "INTENTION", "CHANGE", "BEFORE", "AFTER", "REASON", "WHO", "NOTE"}, Wide: 8}
	return showTransactions(a, h, t, func(c client.Change) []string {
		before, after := specText(c.Before), specText(c.After)
		return []string{c.Name, c.Change, before.text, after.text, cmp.Or(after.reason, before.reason)}
	})
}

// showTransactions prints one row per change, with the change's cells between the transaction's columns.
func showTransactions(a *cli.App, h client.History, t cli.Table, cells func(client.Change) []string) error {
	for _, tr := range h.Transactions {
		revision := strconv.FormatUint(tr.Revision, 10)
		t.Names = append(t.Names, revision)
		for _, c := range tr.Changes {
			t.Rows = append(t.Rows, slices.Concat([]string{revision, a.Time(tr.At), cmp.Or(tr.ByName, tr.By)}, cells(c), []string{tr.By, tr.Note}))
		}
	}
	return a.Show(t, h)
}

// specLine is a one-line summary of an intention.
type specLine struct{ text, reason string }

func specText(spec json.RawMessage) specLine {
	if spec == nil {
		return specLine{}
	}
	var i intentions.Intention
	if json.Unmarshal(spec, &i) != nil {
		return specLine{text: "unreadable"}
	}
	text := i.Summary()
	if i.Expires != nil {
		text += ", until " + i.Expires.UTC().Format(time.RFC3339)
	}
	return specLine{text: text, reason: i.Reason}
}

func undoCommand(a *cli.App, kind client.Kind, of string, method undoMethod) *cobra.Command {
	var req client.UndoRequest
	var w waiter
	c := &cobra.Command{
		Use: "undo REVISION", Short: "Undo a change to " + of, Args: cli.Exactly(1, "a revision from the history"),
		Long: `Restore ` + of + ` to their state before a revision.
Everything of this kind that changed in that revision is restored atomically. The
undo is recorded as a new change, so it can be undone as well.

If a resource has changed again since then, the command shows its current state,
changes nothing, and exits with code 7. Use --force to overwrite the later change.
A restored resource does not belong to a set until you apply that set again.

Intentions have a separate history from routes and service policies. To undo an
apply that changed both, run "meshctl intention undo" and "meshctl route undo".`,
		Example: "  meshctl " + string(kind) + " undo 8841 --wait",
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := a.CheckFormat(); err != nil {
				return err
			}
			var err error
			if req.Revision, err = strconv.ParseUint(args[0], 10, 64); err != nil || req.Revision == 0 {
				return cli.Usage("invalid revision %q; see meshctl %s history", args[0], kind)
			}
			req.DryRun = a.DryRun
			return undo(cmd.Context(), a, kind, method, req, w)
		},
	}
	c.Flags().BoolVar(&req.Force, "force", false, "undo the change even if that overwrites later changes")
	w.flags(c)
	return a.Writes(c)
}

func undo(ctx context.Context, a *cli.App, kind client.Kind, method undoMethod, req client.UndoRequest, w waiter) error {
	api, err := a.Client()
	if err != nil {
		return err
	}
	plan := req
	plan.DryRun = true
	would, err := method(api, client.WithoutEffect(ctx), plan)
	if req.DryRun {
		err = previewIfDenied(ctx, a, api, err, client.PreviewRequest{Undo: &client.UndoPreview{Kind: kind, Request: req}})
	}
	if err != nil {
		return err
	}
	before := w.before(ctx, api, changedServices(would.Changes))
	result, err := method(api, ctx, req)
	if err != nil {
		return err
	}
	if len(result.Changes) == 0 {
		a.Note("nothing to undo: the resources already match their earlier state")
		return nil
	}
	if a.Human() { // show the differences from the current state
		if _, err := showDiff(a, result); err != nil {
			return err
		}
		result.Warnings = nil
	}
	if err := showResult(a, result); err != nil || req.DryRun {
		return err
	}
	return w.after(ctx, a, api, result, before)
}

package resource

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/internal/terminal"
	"github.com/meshd/meshd/server/client"
)

// pollInterval is the interval between checks for whether a rollout or drill has finished.
const pollInterval = 500 * time.Millisecond

// A rolloutItem is a rollout as returned by the servers.
type rolloutItem struct {
	traffic.RolloutStatus
	spec traffic.Rollout
	item client.Item
}

func getRollout(ctx context.Context, api *client.Client, service catalog.Name) (r rolloutItem, err error) {
	if r.item, err = api.Get(ctx, client.RolloutRef(service)); err == nil {
		err = cli.Decode(r.item, &r.spec, &r.RolloutStatus)
	}
	r.spec = r.spec.WithDefaults()
	return r, err
}

func rolloutRow(a *cli.App, i client.Item, _ traffic.Rollout, st traffic.RolloutStatus) []string {
	return []string{
		i.Name, st.To.String(), string(st.State), fmt.Sprint(st.Percent), fmt.Sprintf("%d/%d", st.Step, st.Steps), a.Age(st.Since), excerpt(a, st.Reason), st.Old(),
	}
}

func rolloutTable(a *cli.App, items ...client.Item) (cli.Table, error) {
	v := views[client.KindRollout]
	t := cli.Table{Columns: v.columns, Wide: v.wide}
	for _, i := range items {
		row, err := v.row(a, i)
		if err != nil {
			return t, err
		}
		t.Add(i.Name, row...)
	}
	return t, nil
}

func (r rolloutItem) show(a *cli.App) error {
	var text strings.Builder
	terminal.Fprintf(&text, "rollout %s to %s: %s, %v%% (%s)\n", r.item.Name, r.To, r.paintState(a), r.Percent, r.Reason)
	if r.Step > 0 && !r.State.Over() {
		terminal.Fprintf(&text, "step %d of %d: evaluated for %s of %s\n", r.Step, r.Steps, catalog.Duration(r.Watched.Std().Truncate(time.Second)), r.spec.Every)
	}
	for _, version := range r.Retired {
		terminal.Fprintf(&text, "%s is retired, and receives no traffic even as a fallback\n", version)
	}
	if len(r.Guards) > 0 {
		if err := a.WriteTable(&text, r.versionTable()); err != nil {
			return err
		}
	}
	for _, fact := range r.facts() {
		text.WriteString(cli.FactLine(fact))
	}
	t, err := rolloutTable(a, r.item)
	if err != nil {
		return err
	}
	return a.ShowText(text.String(), t, r.item)
}

// paintState colors the state, except that progress isn't green without evidence.
func (r rolloutItem) paintState(a *cli.App) string {
	advancing := r.State == traffic.Running || r.State == traffic.Done
	if advancing && r.Verdict != client.VerdictGood {
		return string(r.State)
	}

	return a.PaintState(string(r.State))
}

// versionTable compares the two versions. If they received TCP connections, it shows counts instead of a request error rate.
func (r rolloutItem) versionTable() cli.Table {
	columns := []string{"REQUESTS", "ERRORS", "P50", "P99"}
	cells := figureCells

	if r.OldFigures.Connections+r.NewFigures.Connections > 0 {
		columns = []string{"REQUESTS", "CONNECTIONS", "FAILED", "P50", "P99"}
		cells = connectionCells
	}

	table := cli.Table{Columns: append([]string{"VERSION", "SHARE", "INSTANCES"}, columns...)}
	add := func(name string, percent float64, f traffic.Figures) {
		table.Add(name, append([]string{name, fmt.Sprintf("%.4g%%", percent), strconv.Itoa(f.Instances)}, cells(f)...)...)
	}
	add(r.Old(), 100-r.Percent, r.OldFigures)
	add(r.To.String(), r.Percent, r.NewFigures)

	return table
}

// facts returns a line for each guard, and one for what the guards can't see.
func (r rolloutItem) facts() []client.Fact {
	var facts []client.Fact

	for _, guard := range r.Guards {
		text := guard.Guard + ": " + guard.Text

		switch {
		case guard.Result == traffic.Fail, guard.Verdict == client.VerdictBad:
			facts = append(facts, client.Fact{Mark: client.FactFail, Text: text})
		case guard.Verdict == client.VerdictGood:
			facts = append(facts, client.Fact{Mark: client.FactOK, Text: text})
		default:
			facts = append(facts, client.NoEvidence(text))
		}
	}

	if len(r.Guards) == 0 && r.State == traffic.Done {
		facts = append(facts, client.NoEvidence("no evidence: the guards were never evaluated"))
	}
	if r.GuardLimit != "" {
		facts = append(facts, r.guardLimitFact())
	}

	return facts
}

// guardLimitFact is a failure if the rollout is bad only because of errors that no guard checks.
func (r rolloutItem) guardLimitFact() client.Fact {
	badGuard := slices.ContainsFunc(r.Guards, func(guard traffic.Verdict) bool { return guard.Verdict == client.VerdictBad })
	if r.Verdict == client.VerdictBad && r.State != traffic.Returned && !badGuard {
		return client.Fact{Mark: client.FactFail, Text: r.GuardLimit}
	}

	return client.NoEvidence(r.GuardLimit)
}

// connectionCells returns the cells for the REQUESTS, CONNECTIONS, FAILED, P50 and P99 columns.
func connectionCells(f traffic.Figures) []string {
	counts := []string{strconv.FormatUint(f.Requests-f.Connections, 10), strconv.FormatUint(f.Connections, 10), strconv.FormatUint(f.Errors, 10)}

	return append(counts, latencyCells(f)...)
}

func latencyCells(f traffic.Figures) []string {
	if f.P99 == 0 {
		return []string{"", ""}
	}

	return []string{fmt.Sprintf("%vms", f.P50), fmt.Sprintf("%vms", f.P99)}
}

// figureCells returns the cells for the REQUESTS, ERRORS, P50 and P99 columns.
func figureCells(f traffic.Figures) []string {
	cells := []string{strconv.FormatUint(f.Requests, 10), ""}
	if f.Requests > 0 {
		cells[1] = fmt.Sprintf("%.3g%%", 100*float64(f.Errors)/float64(f.Requests))
	}
	return append(cells, latencyCells(f)...)
}

// A follower implements --wait for a rollout.
type follower struct {
	wait  bool
	limit catalog.Duration
}

func (f *follower) flags(c *cobra.Command) {
	c.Flags().BoolVar(&f.wait, "wait", false, "wait until the rollout completes (exit code 0) or rolls back (exit code 3)")
	cli.DurationVar(c, &f.limit, "timeout", "maximum time for --wait; exit with code 8 if it expires (default: no limit)")
}

// status shows a rollout. If to is set, the rollout must target that version.
func (f *follower) status(ctx context.Context, a *cli.App, api *client.Client, service catalog.Name, to traffic.Version) error {
	r, err := getRollout(ctx, api, service)
	if err != nil {
		return err
	}
	if to == nil {
		to = r.To
	}
	if f.wait && !r.State.Over() {
		defer a.Progress("Waiting for the rollout of %s to finish", service.Short())()
		var told traffic.Transition
		err = poll(ctx, a, f.limit.Std(), func(ctx context.Context) (bool, error) {
			next, err := getRollout(ctx, api, service)
			if err != nil {
				return false, err
			}
			if r = next; len(r.Log) > 0 && r.Log[len(r.Log)-1] != told && !r.State.Over() {
				told = r.Log[len(r.Log)-1]
				a.Note("%s %s", a.Time(told.At), told)
			}
			return r.State.Over() || !r.To.Equal(to), nil
		})
	}
	switch {
	case errors.Is(err, errWaitTimeout):
		return cli.Fail(cli.ExitUnknown, "timed out after %s: the rollout is %s at %v%% (%s) and continues in the background", f.limit, r.State, r.Percent, r.Reason)
	case ctx.Err() != nil:
		a.Note("the rollout continues in the background; to roll it back, run: %s", shell.Command("meshctl rollout rollback %s --to %s", service.Short(), to.String()))
		return cli.Fail(cli.ExitInterrupted, "interrupted")
	case err != nil:
		return err
	case !r.To.Equal(to):
		return cli.Fail(cli.ExitConflict, "the rollout to %s was replaced by a rollout to %s", to, r.To)
	}
	return cli.Verdict(r.State != traffic.Returned, r.show(a))
}

var errWaitTimeout = errors.New("timed out waiting")

// poll calls over until it returns true, retrying through server outages. A limit of 0 means no timeout.
func poll(ctx context.Context, a *cli.App, limit time.Duration, over func(context.Context) (bool, error)) error {
	if limit != 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeoutCause(ctx, limit, errWaitTimeout)
		defer cancel()
	}
	for broken := false; ctx.Err() == nil; {
		yes, err := over(ctx)
		away := client.CodeOf(err) == client.CodeUnreachable || client.CodeOf(err) == client.CodeUnavailable
		if yes || err != nil && !away && ctx.Err() == nil {
			return err
		}
		if away && !broken && ctx.Err() == nil {
			a.Note("%s; retrying", cli.FirstLine(err))
		}
		broken = away
		select {
		case <-time.After(pollInterval):
		case <-ctx.Done():
		}
	}
	return context.Cause(ctx)
}

func rolloutStatusCommand(a *cli.App) *cobra.Command {
	var f follower
	one := onService(a, func(ctx context.Context, api *client.Client, service catalog.Name) error {
		return f.status(ctx, a, api, service, nil)
	})
	all := a.Query(func(ctx context.Context, api *client.Client, _ []string) error {
		list, err := api.List(ctx, client.KindRollout, client.Selection{Namespace: a.CurrentNamespace()})
		if err != nil {
			return err
		}
		t, err := rolloutTable(a, list.Items...)
		if err != nil {
			return err
		}
		return a.Show(t, list)
	})
	c := &cobra.Command{
		Use: "status [SERVICE]", Short: "Show the progress of canary releases",
		Long: `Show a rollout's traffic split, the metrics of both versions, and the state of its
guards. Without SERVICE, list all rollouts.

For a single service, the exit code is 3 if the rollout was rolled back (state
"returned"). With --wait, it is 7 if another rollout replaces this one, and 8 if
--timeout expires.`,
		Example: `  meshctl rollout status
  meshctl rollout status api --wait --timeout 1h`,
		RunE: func(c *cobra.Command, args []string) error {
			switch {
			case len(args) == 1:
				return one(c, args)
			case len(args) == 0 && !f.wait:
				return all(c, args)
			default:
				return cli.Usage("rollout status accepts at most one service, and --wait requires one")
			}
		},
	}
	f.flags(c)
	return cli.Reads(c)
}

func rolloutHistoryCommand(a *cli.App) *cobra.Command {
	return cli.Reads(&cobra.Command{
		Use: "history SERVICE", Short: "Show a service's recent rollout steps, newest first", Args: cli.Exactly(1, "a service"),
		Example: `  meshctl rollout history api`,
		RunE: onService(a, func(ctx context.Context, api *client.Client, service catalog.Name) error {
			r, err := getRollout(ctx, api, service)
			if err != nil {
				return err
			}
			slices.Reverse(r.Log)
			t := cli.Table{Columns: []string{"TIME", "BY", "TO", "STATE", "PERCENT", "REASON"}}
			for _, e := range r.Log {
				t.Add(strconv.FormatUint(e.Number, 10), a.Time(e.At), cmp.Or(e.By, "server"), e.To, string(e.State), fmt.Sprint(e.Percent), e.Reason)
			}
			return a.Show(t, r.Log)
		}),
	})
}

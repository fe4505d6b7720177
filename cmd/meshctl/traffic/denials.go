package traffic

import (
	"context"
	"iter"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
)

// DenialsCommand returns the command denials.
func DenialsCommand(a *cli.App) *cobra.Command {
	var f observerFlags
	var q flow.Query
	var since string
	var follow bool
	c := &cobra.Command{
		Use: "denials", Short: "show what was denied, the newest first", Args: cli.NoArgs,
		Long: `denials shows what was denied by policy, and who was refused on the mesh port
because he did not prove who he is. Each proxy keeps its newest 1,024 denials, and
256 of strangers, until it ends; a caller whom no intention allows is denied by his
own proxy, and listed, too. With --failed it also shows what proxies answered with
an error of their own. The newest 256 requests that a rate limit refused are listed, too.

It needs the permission service:tap, or root or the group mesh on a host for what
that host's own proxies know.`,
		Example: "  meshctl denials --dst api --since 10m\n  meshctl denials -f\n  sudo meshctl denials --local",
		RunE: func(cmd *cobra.Command, _ []string) error {
			o, err := f.observe(a)
			if err != nil {
				return err
			}
			q.Want = flow.Denials
			q.Source, q.Destination = f.sides(cmd.Context(), a)
			if q.Since, err = cli.ParseSince(since, time.Now()); err != nil {
				return err
			}
			if err := q.Validate(); err != nil {
				return cli.Usage("%v", err)
			}
			if follow {
				return o.followDenials(cmd.Context(), q)
			}
			return o.listDenials(cmd.Context(), q)
		},
	}
	f.define(c)
	c.Flags().BoolVar(&q.Failed, "failed", false, "also show what proxies failed by themselves")
	c.Flags().StringVar(&since, "since", "", "nothing older: a duration such as 10m, or a time such as 2026-03-01T09:00:00Z")
	c.Flags().StringVar(&q.TraceID, "trace-id", "", "only the requests of this trace")
	c.Flags().IntVar(&q.Limit, "limit", 0, "at most so many of those that are kept; 100 if not given")
	c.Flags().BoolVarP(&follow, "follow", "f", false, "show the kept ones, the oldest first, and then all that come")
	return c
}

// kept asks for denials or outside names, and asks the host's agent if no server answers.
func (o *observer) kept(ctx context.Context, q flow.Query) ([]flow.Record, error) {
	ask := (*client.Client).Denials
	if q.Want == flow.Outside {
		ask = (*client.Client).OutsideNames
	}
	answer, err := ask(o.api, ctx, q)
	if err != nil && o.fallBack(err) {
		answer, err = ask(o.api, ctx, q)
	}
	if err != nil {
		return nil, err
	}
	for _, host := range answer.Silent {
		o.app.Note("not asked: %s", host)
	}
	if k := answer.Kept; !k.Since.IsZero() {
		o.app.Note("the proxies keep their newest %d; of before %s some are gone", k.Records, k.Since.Local().Format(time.TimeOnly))
	}
	return answer.Records, nil
}

func (o *observer) listDenials(ctx context.Context, q flow.Query) error {
	records, err := o.kept(ctx, q)
	if err != nil {
		return err
	}
	t := cli.Table{Columns: recordColumns, Wide: recordWide}
	for i := range records {
		t.Add(recordName(&records[i]), recordRow(o.app.Peers, &records[i], o.app.Format == "csv")...)
	}
	return o.app.Show(t, append([]flow.Record{}, records...))
}

// followDenials shows what is kept and then what comes, with nothing missed in
// between: it watches before it lists.
func (o *observer) followDenials(ctx context.Context, q flow.Query) error {
	tapped := flow.Query{Want: flow.Records, Source: q.Source, Destination: q.Destination, Denied: true, Failed: q.Failed, TraceID: q.TraceID}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	answers, ended := o.background(ctx, func() iter.Seq2[flow.Answer, error] { return o.api.Tap(ctx, tapped) })
	var live []flow.Record
	for caught := false; !caught; {
		select {
		case answer := <-answers:
			live, caught = append(live, answer.Records...), answer.Caught
		case err := <-ended:
			return err
		}
	}
	kept, err := o.kept(ctx, q)
	if err != nil {
		return err
	}
	out := newRecordStream(o.app)
	if err := out.PrintHeader(); err != nil {
		return err
	}
	id := func(r *flow.Record) string { return r.Node + "/" + r.ErrorID }
	shown := map[string]bool{}
	slices.Reverse(kept)
	for i := range kept {
		if err := out.print(&kept[i]); err != nil {
			return err
		}
		shown[id(&kept[i])] = true
	}
	for {
		for i := range live {
			r := &live[i]
			if shown[id(r)] {
				delete(shown, id(r)) // it comes once from what is kept, and once live
				continue
			}
			if err := out.print(r); err != nil {
				return err
			}
		}
		select {
		case answer := <-answers:
			live = answer.Records
		case err := <-ended:
			return err
		}
	}
}

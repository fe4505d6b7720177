package traffic

import (
	"context"
	"errors"
	"iter"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/proxy/flow"
)

// TapCommand returns the command tap.
func TapCommand(a *cli.App) *cobra.Command {
	var f observerFlags
	var q flow.Query
	var limit int
	c := &cobra.Command{
		Use: "tap", Short: "show requests and TCP sessions as they end", Args: cli.NoArgs,
		Long: `tap shows requests and TCP sessions live, as the proxies see them: who called whom,
what became of it, and for what is denied the id that "meshctl explain id:ID"
explains. Headers, queries and bodies are never seen. It costs something only while
it runs; what you do not read fast enough is dropped and counted, traffic never
waits.

A request is shown once, as its destination's proxy saw it; of the caller's side
only what was not sent on. --both shows both sides. It needs the permission
service:tap, or root or the group mesh on a host for what that host's own proxies
see.`,
		Example: "  meshctl tap --src web --dst api\n  meshctl tap --dst api --status 5xx --path /v1/ -o json\n  sudo meshctl tap --local",
		RunE: func(cmd *cobra.Command, _ []string) error {
			o, err := f.observe(a)
			if err != nil {
				return err
			}
			q.Source, q.Destination = f.sides(cmd.Context(), a)
			q.Want = flow.Records
			if err := q.Validate(); err != nil {
				return cli.Usage("%v", err)
			}
			return o.tap(cmd.Context(), q, limit)
		},
	}
	f.define(c)
	c.Flags().StringVar(&q.Status, "status", "", "only this status, 403, or class, 5xx")
	c.Flags().StringVar(&q.Method, "method", "", "only this method")
	c.Flags().StringVar(&q.Path, "path", "", "only paths that begin so")
	c.Flags().BoolVar(&q.Denied, "denied", false, "only what was denied or refused")
	c.Flags().BoolVar(&q.Both, "both", false, "show what both proxies saw of a request")
	c.Flags().StringVar(&q.TraceID, "trace-id", "", "only the requests of this trace")
	c.Flags().BoolVar(&q.Observed, "observed", false, "only what an observed intention would decide otherwise")
	c.Flags().IntVar(&limit, "limit", 0, "end after so many")
	c.Flags().BoolP("follow", "f", true, "go on until interrupted, as it does anyway unless --limit is given")
	return c
}

// errShown ends a tap that has shown as much as it should.
var errShown = errors.New("enough was shown")

// tap shows records until the command is interrupted, or limit of them are shown.
func (o *observer) tap(ctx context.Context, q flow.Query, limit int) error {
	out, shown := newRecordStream(o.app), 0
	err := o.follow(ctx, func() iter.Seq2[flow.Answer, error] {
		asked := q
		asked.Both = q.Both || o.local // a host alone sees but one side of most
		return o.api.Tap(ctx, asked)
	}, func(answer flow.Answer) error {
		if err := out.PrintHeader(); err != nil {
			return err
		}
		for i := range answer.Records {
			if err := out.print(&answer.Records[i]); err != nil {
				return err
			}
			if shown++; limit > 0 && shown >= limit {
				return errShown
			}
		}
		return nil
	})
	if errors.Is(err, errShown) {
		return nil
	}
	return err
}

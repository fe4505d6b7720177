package traffic

import (
	"cmp"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/proxy/flow"
)

// EgressCommand returns the command egress.
func EgressCommand(a *cli.App) *cobra.Command {
	c := &cobra.Command{Use: "egress", Short: "see which names outside the mesh are called"}
	c.AddCommand(egressObserveCommand(a))
	return c
}

func egressObserveCommand(a *cli.App) *cobra.Command {
	var f observerFlags
	var since string
	q := flow.Query{Want: flow.Outside}
	c := &cobra.Command{
		Use: "observe", Short: "list the outside names that services have asked for, and the results", Args: cli.NoArgs,
		Long: `observe lists each caller and outside name once, with what became of the calls.
WOULD is what an observed intention would decide. Each proxy keeps 4,096 lines,
until it ends.

It needs the permission service:tap; for names without a rule, on all services.`,
		Example: "  meshctl egress observe --denied\n  meshctl egress observe --src web --since 1h",
		RunE: func(cmd *cobra.Command, _ []string) error {
			o, err := f.observe(a)
			if err != nil {
				return err
			}
			q.Source, q.Destination = f.sides(cmd.Context(), a)
			if q.Since, err = cli.ParseSince(since, time.Now()); err != nil {
				return err
			}
			if err := q.Validate(); err != nil {
				return cli.Usage("%v", err)
			}
			records, err := o.kept(cmd.Context(), q)
			if err != nil {
				return err
			}
			if len(records) == flow.MaxLimit {
				a.Note("only the newest %d lines of the hosts are counted: narrow it with --src or --dst", flow.MaxLimit)
			}
			sums := flow.SumOutside(records)
			t := cli.Table{Columns: []string{"SOURCE", "NAME", "SERVICE", "RESULT", "WOULD", "CALLS", "LAST", "CAUSE"}}
			for _, r := range sums {
				service := ""
				if !r.Destination.IsZero() {
					service = flow.Service(r.Destination).Short()
				}
				t.Add(r.Authority, flow.Short(r.Source, r.Own().TrustDomain), r.Authority, service, cmp.Or(r.Reason, string(r.Verdict)),
					r.Observed.Would, strconv.FormatUint(r.Calls, 10), a.Age(r.Time), r.Cause)
			}
			return a.Show(t, sums)
		},
	}
	f.define(c)
	c.Flags().BoolVar(&q.Denied, "denied", false, "only names that were refused")
	c.Flags().StringVar(&since, "since", "", "only names that were called since: a duration such as 10m, or a time")
	return c
}

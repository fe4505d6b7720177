package traffic

import (
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/server/client"
)

// EventsCommand returns the command events.
func EventsCommand(a *cli.App) *cobra.Command {
	var q client.TimelineQuery
	var p period
	c := &cobra.Command{
		Use: "events", Short: "show what happened to the mesh, the newest first", Args: cli.NoArgs,
		Long: `events shows what was applied and by whom, which instances came, went, failed or
were ejected, and changes of certificates, leaders and rollouts, for up to 30 days.
You see the events about what you may read.`,
		Example: "  meshctl events --service api --since 2h\n  meshctl events --kind leader",
		RunE: func(cmd *cobra.Command, _ []string) (err error) {
			if q.Since, q.Until, err = p.read(); err != nil {
				return err
			}
			_, q.Service = (&observerFlags{dst: q.Service}).sides(cmd.Context(), a)
			api, err := a.Client()
			if err != nil {
				return err
			}
			timeline, err := api.Timeline(cmd.Context(), q)
			if err != nil {
				return err
			}
			t := cli.Table{Columns: []string{"TIME", "KIND", "EVENT", "BY", "REVISION"}, Wide: 4}
			for _, e := range timeline.Events {
				t.Add(e.ID, TimeCell(e.Time, a.Format == "csv"), e.Kind, e.Summary, e.By,
					strings.TrimPrefix(strconv.FormatUint(e.Revision, 10), "0"))
			}
			if timeline.Total > len(timeline.Events) {
				a.Note("showing the newest %d of %d; --limit shows more", len(timeline.Events), timeline.Total)
			}
			return a.Show(t, timeline.Events)
		},
	}
	p.define(c, "")
	c.Flags().StringVar(&q.Service, "service", "", "only about this service: SERVICE, NAMESPACE/SERVICE or NAMESPACE/*")
	c.Flags().StringVar(&q.Kind, "kind", "", "only of this kind: "+strings.Join(client.TimelineKinds(), ", "))
	c.Flags().IntVar(&q.Limit, "limit", 0, "at most so many; 100 if not given")
	return c
}

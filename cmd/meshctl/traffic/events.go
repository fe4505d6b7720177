package traffic

import (
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/server/client"
)

// EventsCommand returns the events command.
func EventsCommand(a *cli.App) *cobra.Command {
	var q client.TimelineQuery
	var p period
	c := &cobra.Command{
		Use: "events", Short: "Show recent changes and events in the mesh", Args: cli.NoArgs,
		Long: `Show up to 30 days of events, newest first: configuration changes and their authors;
instances that were added, removed, unhealthy, or ejected; sessions that the mesh cut;
and certificate, leader, and rollout changes. You see only events for resources that
you can read.`,
		Example: `  meshctl events --service api --since 2h
  meshctl events --service edge --dependencies
  meshctl events --kind leader`,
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
				a.Note("showing the latest %d of %d events; use --limit to see more", len(timeline.Events), timeline.Total)
			}
			return a.Show(t, timeline.Events)
		},
	}
	p.define(c, "")
	c.Flags().StringVar(&q.Service, "service", "", "filter by service: SERVICE, NAMESPACE/SERVICE, or NAMESPACE/*")
	c.Flags().BoolVar(&q.Dependencies, "dependencies", false, "also show the events of everything that the service calls, directly or indirectly")
	c.Flags().StringVar(&q.Kind, "kind", "", "filter by event kind: "+strings.Join(client.TimelineKinds(), ", "))
	c.Flags().IntVar(&q.Limit, "limit", 0, "maximum number of events to show (default 100)")
	return cli.Reads(c)
}

package doctor

import (
	"context"
	"strings"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/terminal"
	"github.com/meshd/meshd/server/client"
)

// AlertsCommand returns the command alerts.
func AlertsCommand(a *cli.App) *cobra.Command {
	c := &cobra.Command{
		Use: "alerts", Aliases: []string{"alert"}, Short: "show what is wrong, since when, why, and what to do; exit 3 if something fails", Args: cli.NoArgs,
		Long: `alerts shows what "check --all" finds, and what the servers see besides: denied calls,
failing and slow services, certificates, rollouts. The worst comes first. You see those
that are about something which your token may read.`,
		RunE: func(cmd *cobra.Command, _ []string) error { return showAlerts(cmd.Context(), a) },
	}
	c.AddCommand(&cobra.Command{
		Use: "test", Short: "send a test alert to each receiver in server.hcl; exit 3 if one doesn't take it", Args: cli.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return testAlerts(cmd.Context(), a) },
	})
	return c
}

func showAlerts(ctx context.Context, a *cli.App) error {
	api, err := a.QueryClient()
	if err != nil {
		return err
	}
	all, err := api.Alerts(ctx)
	if err != nil {
		return err
	}
	var text strings.Builder
	table, well := cli.Table{Columns: []string{"SEVERITY", "CODE", "FOR", "SUMMARY", "COMMAND"}}, true
	for _, one := range all.Alerts {
		well = well && one.Severity != client.FactFail
		table.Add(one.ID, one.Severity, one.Code, a.Age(one.Since), one.Summary, one.Command)
		text.WriteString(cli.FactLine(client.Fact{Mark: one.Severity, Text: one.Summary + " (" + one.Code + ", " + a.Age(one.Since) + ")"}))
		for _, line := range [][2]string{{"why: ", one.Cause}, {"do:  ", one.Remedy}, {"run: ", one.Command}} {
			if line[1] != "" {
				text.WriteString("     " + line[0] + terminal.Line(line[1]) + "\n")
			}
		}
	}
	if len(all.Alerts) == 0 {
		text.WriteString(cli.FactLine(client.Fact{Mark: client.FactOK, Text: "nothing to do"}))
	}
	return cli.Verdict(well, a.ShowText(text.String(), table, all.Alerts))
}

func testAlerts(ctx context.Context, a *cli.App) error {
	api, err := a.QueryClient()
	if err != nil {
		return err
	}
	all, err := api.TestAlerts(ctx)
	if err != nil {
		return err
	}
	var r report
	for _, d := range all.Deliveries {
		if d.Error != "" {
			r.add(client.FactFail, "%s: %s", d.Receiver, d.Error)
		} else {
			r.add(client.FactOK, "%s took it", d.Receiver)
		}
	}
	return r.show(a, true)
}

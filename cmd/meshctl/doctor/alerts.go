package doctor

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/diagnosis"
)

// AlertsCommand returns the alerts command.
func AlertsCommand(a *cli.App) *cobra.Command {
	c := &cobra.Command{
		Use: "alerts", Aliases: []string{"alert"}, Short: "Show active alerts with their causes and remedies", Args: cli.NoArgs,
		Long: `Show active alerts, most severe first. Each root cause is listed once, with its
symptoms below it. Alerts cover servers, hosts, denied calls, failing or slow
services, certificates, and rollouts. You see only alerts for resources that your
token can read.

The exit code is 3 if any alert is a failure rather than a warning, even if it is
acknowledged or silenced.`,
		Example: `  meshctl alerts
  meshctl alerts -o json`,
		RunE: func(cmd *cobra.Command, _ []string) error { return showAlerts(cmd.Context(), a) },
	}
	c.AddCommand(a.Writes(&cobra.Command{
		Use: "test", Short: "Send a test alert to every receiver", Args: cli.NoArgs,
		Long: `Send a test alert to every receiver configured in server.hcl. The exit code is 3 if
any delivery fails.`,
		Example: `  meshctl alerts test`,
		RunE:    func(cmd *cobra.Command, _ []string) error { return testAlerts(cmd.Context(), a) },
	}))
	c.AddCommand(historyCommand(a), ackCommand(a), unackCommand(a), silenceCommand(a), silencesCommand(a), unsilenceCommand(a))
	return cli.Reads(c)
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
	table, well := cli.Table{Columns: []string{"SEVERITY", "CODE", "FOR", "SUMMARY", "COMMAND", "CAUSED BY", "INCIDENT", "ACKNOWLEDGED", "SILENCED"}}, true
	for _, one := range all.Alerts {
		well = well && one.Severity != client.FactFail
		acknowledged, silenced := markTexts(one, a.Time)
		table.Add(one.ID, one.Severity, one.Code, a.Age(one.Since), one.Summary, one.Command, one.CausedBy, one.Incident, acknowledged, silenced)
	}
	return cli.Verdict(well, a.ShowText(a.Suggestion(alertsText(all.Alerts, a.Age)), table, all.Alerts))
}

// maxSymptoms limits the symptoms that the text lists under one cause.
const maxSymptoms = 10

// alertsText formats each root cause with its remedy and its symptoms.
func alertsText(alerts []client.Alert, age func(time.Time) string) string {
	if len(alerts) == 0 {
		return cli.FactLine(client.Fact{Mark: client.FactOK, Text: "no active alerts for the resources that you can read"})
	}
	var text strings.Builder
	for _, incident := range diagnosis.Incidents(alerts) {
		one := incident.Cause
		text.WriteString(cli.FactLine(client.Fact{Mark: incident.Severity(), Text: one.Summary + " (" + one.Code + ", " + age(one.Since) + ")"}))
		lines := causeLines(one)
		for _, symptom := range incident.Symptoms[:min(len(incident.Symptoms), maxSymptoms)] {
			lines = append(lines, [2]string{"↳ ", symptomText(symptom)})
		}
		if more := len(incident.Symptoms) - maxSymptoms; more > 0 {
			lines = append(lines, [2]string{"↳ ", fmt.Sprintf("and %d more symptoms, which the JSON output lists", more)})
		}
		text.WriteString(indented(lines))
	}
	return text.String()
}

func testAlerts(ctx context.Context, a *cli.App) error {
	api, err := a.QueryClient()
	if err != nil {
		return err
	}
	defer a.Progress("Sending test alerts")()
	all, err := api.TestAlerts(ctx)
	if a.DryRun {
		would := cli.Change{Kind: "alert", Name: "test", Change: "sent", Detail: "Every receiver in server.hcl would receive a test alert."}
		return a.FinishDryRun(err, would)
	}
	if err != nil {
		return err
	}
	var r report
	for _, d := range all.Deliveries {
		if d.Error != "" {
			r.add(client.FactFail, "%s: %s", d.Receiver, d.Error)
		} else {
			r.add(client.FactOK, "%s accepted the test alert", d.Receiver)
		}
	}
	return r.show(a, true)
}

package doctor

import (
	"cmp"
	"context"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/terminal"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/diagnosis"
)

// historyFlags holds the filters of alerts history.
type historyFlags struct {
	query        client.IncidentQuery
	since, until string
}

func historyCommand(a *cli.App) *cobra.Command {
	var flags historyFlags

	c := &cobra.Command{
		Use: "history [INCIDENT]", Short: "List open and past incidents, or show one",
		Long: `List up to 30 days of incidents: the open ones first, and then the newest. An incident
is a root cause with its symptoms. With an incident's ID, show its details. You see
only alerts for resources that your token can read.`,
		Example: `  meshctl alerts history --since 12h
  meshctl alerts history --service api --state resolved
  meshctl alerts history k5rw3d2mfq7a-tm2p4c`,
		Args: optionalArgument("one incident ID"),
	}

	c.RunE = a.Query(func(ctx context.Context, api *client.Client, args []string) error {
		if len(args) == 0 {
			return listIncidents(ctx, a, api, flags)
		}
		if flags != (historyFlags{}) {
			return cli.Usage("an incident ID can't be combined with filters")
		}

		found, err := api.Incident(ctx, args[0])
		if err != nil {
			return err
		}

		return a.ShowText(a.Suggestion(incidentText(a, found)), incidentTable(a, found), found)
	})

	c.Flags().StringVar(&flags.since, "since", "", "only incidents that were open after this time: a duration ago (10m, 7d) or a time (2026-03-01T09:00:00Z)")
	c.Flags().StringVar(&flags.until, "until", "", "only incidents that started before this time, in the same form as --since")
	c.Flags().StringVar(&flags.query.Service, "service", "", "filter by service: SERVICE, NAMESPACE/SERVICE, or NAMESPACE/*")
	c.Flags().StringVar(&flags.query.State, "state", "", "filter by state: open or resolved")
	c.Flags().IntVar(&flags.query.Limit, "limit", 0, "maximum number of incidents to show (default 100)")

	return cli.Reads(c)
}

// optionalArgument accepts no arguments, or one that is not empty.
func optionalArgument(name string) cobra.PositionalArgs {
	return func(c *cobra.Command, args []string) error {
		if len(args) == 0 {
			return nil
		}

		return cli.Exactly(1, name)(c, args)
	}
}

func listIncidents(ctx context.Context, a *cli.App, api *client.Client, flags historyFlags) (err error) {
	query, now := flags.query, time.Now()
	query.Service = a.Qualify(query.Service)

	if query.Since, err = cli.ParseSince(flags.since, now); err != nil {
		return err
	}
	if query.Until, err = flow.ParseTime(flags.until, now); err != nil {
		return cli.Usage("--until %v", err)
	}

	list, err := api.Incidents(ctx, query)
	if err != nil {
		return err
	}

	if list.Total > len(list.Incidents) {
		a.Note("showing %d of %d incidents", len(list.Incidents), list.Total)
	}

	return a.Show(incidentTable(a, list.Incidents...), list.Incidents)
}

func incidentTable(a *cli.App, incidents ...client.Incident) cli.Table {
	table := cli.Table{
		Columns: []string{"ID", "STARTED", "DURATION", "STATE", "SEVERITY", "SYMPTOMS", "CAUSE", "ALERT", "ENDED", "ACKNOWLEDGED", "SILENCED"}, Wide: 7,
	}

	for _, one := range incidents {
		acknowledged, silenced := markTexts(one.Cause.Alert, a.Time)
		table.Add(one.ID, one.ID, a.Time(one.Start), durationOf(one), stateOf(one), one.Severity, strconv.Itoa(len(one.Symptoms)+one.MoreSymptoms),
			one.Cause.Summary, one.Cause.ID, a.Time(one.End), acknowledged, silenced)
	}

	return table
}

func durationOf(one client.Incident) string {
	return max(cmp.Or(one.End, time.Now()).Sub(one.Start), 0).Round(time.Second).String()
}

func stateOf(one client.Incident) string {
	switch {
	case !one.End.IsZero() && one.Cause.EndReason != "":
		return "ended: " + diagnosis.EndText(one.Cause.EndReason)
	case !one.End.IsZero():
		return client.IncidentResolved
	case one.Cause.Silenced != nil:
		return "silenced"
	case one.Cause.Acknowledged != nil:
		return "acknowledged"
	default:
		return client.IncidentOpen
	}
}

// markTexts describes an alert's acknowledgment and silence. Each text is empty if there is none.
func markTexts(alert client.Alert, format func(time.Time) string) (acknowledged, silenced string) {
	if ack := alert.Acknowledged; ack != nil {
		acknowledged = diagnosis.MarkLine(ack.By, format(ack.Until), ack.Comment)
	}
	if silence := alert.Silenced; silence != nil {
		silenced = diagnosis.MarkLine(silence.By, format(silence.Until), silence.Comment)
	}

	return acknowledged, silenced
}

// incidentText formats an incident like an active alert, with the times of its cause and symptoms.
func incidentText(a *cli.App, one client.Incident) string {
	period := func(start, end time.Time) string {
		if end.IsZero() {
			return "since " + a.Time(start)
		}

		return a.Time(start) + " to " + a.Time(end)
	}

	lines := append([][2]string{{"when: ", period(one.Start, one.End)}}, causeLines(one.Cause.Alert)...)
	for _, symptom := range one.Symptoms {
		lines = append(lines, [2]string{"↳ ", symptomText(symptom.Alert) + ", " + period(symptom.Since, symptom.End)})
	}
	if one.MoreSymptoms > 0 {
		lines = append(lines, [2]string{"↳ ", "and " + strconv.Itoa(one.MoreSymptoms) + " more symptoms"})
	}

	title := one.Cause.Summary + " (" + stateOf(one) + ", " + durationOf(one) + ")"

	return cli.FactLine(client.Fact{Mark: one.Severity, Text: title}) + indented(lines)
}

// causeLines returns the labeled details of a root cause.
func causeLines(cause client.Alert) [][2]string {
	acknowledged, silenced := markTexts(cause, localTime)

	lines := [][2]string{{"why: ", cause.Cause}, {"fix: ", cause.Remedy}, {"run: ", cause.Command}}
	if cause.Incident != "" { // it can be acknowledged
		lines = append(lines, [2]string{"id:  ", cause.ID})
	}

	return append(lines, [2]string{"acknowledged ", acknowledged}, [2]string{"silenced ", silenced})
}

// symptomText describes a symptom with its marks, which can differ from its cause's.
func symptomText(symptom client.Alert) string {
	text := diagnosis.SymptomLine(symptom)

	acknowledged, silenced := markTexts(symptom, localTime)
	if acknowledged != "" {
		text += " [acknowledged " + acknowledged + "]"
	}
	if silenced != "" {
		text += " [silenced " + silenced + "]"
	}

	return text
}

func localTime(t time.Time) string { return t.Local().Format(time.DateTime) }

// indented formats labeled lines below a fact, and skips the empty ones.
func indented(lines [][2]string) string {
	var text strings.Builder
	for _, line := range lines {
		if line[1] != "" {
			text.WriteString("     " + line[0] + terminal.Line(line[1]) + "\n")
		}
	}

	return text.String()
}

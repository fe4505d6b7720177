package doctor

import (
	"context"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/terminal"
	"github.com/meshd/meshd/server/client"
)

// maxSearched is the number of incidents in which to look for an alert that is no longer active.
const maxSearched = 1000

func ackCommand(a *cli.App) *cobra.Command {
	var req client.AcknowledgeRequest

	c := &cobra.Command{
		Use: "ack ALERT|INCIDENT", Aliases: []string{"acknowledge"}, Short: "Acknowledge an alert, to show that you are working on it",
		Long: `Acknowledge an active alert, and the symptoms that you can write. Everyone who
sees the alert also sees your name and comment. The acknowledgment ends when the alert
is resolved, or when it expires. It doesn't stop notifications.

You need write permission on the alert's service or node.`,
		Example: `  meshctl alerts ack errors/default/api --comment "rolling back v42"`,
		Args:    cli.Exactly(1, "one alert or incident ID"),
	}

	c.RunE = a.Query(func(ctx context.Context, api *client.Client, args []string) error {
		if err := req.Validate(); err != nil {
			return cli.Usage("invalid acknowledgment: %v", err)
		}

		return changeAcknowledgment(ctx, a, api, args[0], "acknowledged", func(id string) (client.Incident, error) {
			return api.Acknowledge(ctx, id, req)
		})
	})

	cli.DurationVar(c, &req.Duration, "for", "how long the acknowledgment lasts, up to 30d (default 24h)")
	c.Flags().StringVar(&req.Comment, "comment", "", "a note for everyone who sees the alert")

	return a.Writes(c)
}

func unackCommand(a *cli.App) *cobra.Command {
	return a.Writes(&cobra.Command{
		Use: "unack ALERT|INCIDENT", Aliases: []string{"unacknowledge"}, Short: "Remove an alert's acknowledgment",
		Long:    `Remove the acknowledgment of an active alert. You need write permission on the alert's service or node.`,
		Example: `  meshctl alerts unack errors/default/api`,
		Args:    cli.Exactly(1, "one alert or incident ID"),
		RunE: a.Query(func(ctx context.Context, api *client.Client, args []string) error {
			return changeAcknowledgment(ctx, a, api, args[0], "unacknowledged", func(id string) (client.Incident, error) {
				return api.Unacknowledge(ctx, id)
			})
		}),
	})
}

// changeAcknowledgment passes the incident ID of an active alert to write, and prints the result.
func changeAcknowledgment(ctx context.Context, a *cli.App, api *client.Client, id, change string, write func(id string) (client.Incident, error)) error {
	alert, err := findAlert(ctx, api, id)

	switch {
	case err != nil:
		return err
	case alert.Incident == "":
		return cli.Fail(cli.ExitConflict, "alert %s is not on record yet: the leader records alerts every 10 seconds, but waits up to 5 minutes for a new host or instance, so try again later", alert.ID)
	}

	changed, err := write(alert.Incident)
	if a.DryRun {
		return a.FinishDryRun(err, cli.Change{Kind: "alert", Name: alert.ID, Change: change})
	}
	if err != nil {
		return err
	}

	return a.ShowText(terminal.Sprintf("alert %s: %s\n", alert.ID, change), incidentTable(a, changed), changed)
}

// findAlert returns the latest occurrence of an alert, given its ID or an incident ID. Its Incident is empty if it is not on record yet.
func findAlert(ctx context.Context, api *client.Client, id string) (client.IncidentAlert, error) {
	active, err := api.Alerts(ctx)
	if err != nil {
		return client.IncidentAlert{}, err
	}

	if i := slices.IndexFunc(active.Alerts, func(a client.Alert) bool { return a.ID == id }); i >= 0 {
		return client.IncidentAlert{Alert: active.Alerts[i]}, nil
	}

	if !strings.Contains(id, "/") {
		found, err := api.Incident(ctx, id)
		if err == nil {
			return alertIn(found, id), nil
		}
		if cli.ExitCode(err) != cli.ExitNotFound {
			return client.IncidentAlert{}, err
		}
	}

	past, err := api.Incidents(ctx, client.IncidentQuery{Limit: maxSearched})
	if err != nil {
		return client.IncidentAlert{}, err
	}

	for _, one := range past.Incidents {
		if alert := alertIn(one, id); alert.ID == id {
			return alert, nil
		}
	}

	return client.IncidentAlert{}, cli.Fail(cli.ExitNotFound, "no alert or incident that you can read has the ID %q", id)
}

// alertIn returns the symptom with an alert ID or incident ID, or else the cause.
func alertIn(one client.Incident, id string) client.IncidentAlert {
	for _, symptom := range one.Symptoms {
		if symptom.ID == id || symptom.Incident == id {
			return symptom
		}
	}

	return one.Cause
}

func silenceCommand(a *cli.App) *cobra.Command {
	var req client.SilenceRequest

	c := &cobra.Command{
		Use: "silence [ALERT|INCIDENT]", Short: "Stop notifications about an alert, a service, or a node for a while",
		Long: `Stop notifications about one alert, or about all alerts of a service or a node, until
the silence expires. Silenced alerts are still listed and recorded. Running the command
again replaces your earlier silence of the same target.

A silence covers only the alerts and symptoms that you have write permission on, so
other teams are still notified about their own services.`,
		Example: `  meshctl alerts silence errors/default/api --for 2h --comment "fix is in review"
  meshctl alerts silence --node vm-b --for 30m --comment "kernel upgrade"`,
		Args: optionalArgument("one alert or incident ID"),
	}

	c.RunE = a.Query(func(ctx context.Context, api *client.Client, args []string) error {
		if req.Duration == 0 {
			return cli.Usage("--for is required, because every silence expires")
		}

		req.Alert, req.Service = strings.Join(args, ""), a.Qualify(req.Service)
		if err := req.Validate(); err != nil {
			return cli.Usage("invalid silence: %v", err)
		}

		return silence(ctx, a, api, req)
	})

	c.Flags().StringVar(&req.Service, "service", "", "silence all alerts about this service")
	c.Flags().StringVar(&req.Node, "node", "", "silence all alerts about this node")
	cli.DurationVar(c, &req.Duration, "for", "how long the silence lasts, up to 30d (required)")
	c.Flags().StringVar(&req.Comment, "comment", "", "a note for everyone who sees the alerts")

	return a.Writes(c)
}

func silence(ctx context.Context, a *cli.App, api *client.Client, req client.SilenceRequest) error {
	if req.Alert != "" {
		alert, err := findAlert(ctx, api, req.Alert)

		switch {
		case err == nil:
			req.Alert = alert.ID
		case cli.ExitCode(err) != cli.ExitNotFound: // otherwise, the server searches all of its records
			return err
		}
	}

	created, err := api.Silence(ctx, req)
	if a.DryRun {
		return a.FinishDryRun(err, silenceChange(req))
	}
	if err != nil {
		return err
	}

	text := terminal.Sprintf("%s: silenced until %s (silence %s)\n", created.Target(), a.Time(created.Until), created.ID)

	return a.ShowText(text, silenceTable(a, created), created)
}

// silenceChange describes the dry run of a valid request.
func silenceChange(req client.SilenceRequest) cli.Change {
	if service, err := catalog.ParseName(req.Service); err == nil {
		return cli.Change{Kind: "service", Name: service.String(), Change: "silenced"}
	}
	if req.Node != "" {
		return cli.Change{Kind: "node", Name: req.Node, Change: "silenced"}
	}

	return cli.Change{Kind: "alert", Name: req.Alert, Change: "silenced"}
}

func silencesCommand(a *cli.App) *cobra.Command {
	return cli.Reads(&cobra.Command{
		Use: "silences", Short: "List active silences", Args: cli.NoArgs,
		Long:    `List the silences that have not expired, newest first. You see only silences for resources that your token can read.`,
		Example: `  meshctl alerts silences`,
		RunE: a.Query(func(ctx context.Context, api *client.Client, _ []string) error {
			list, err := api.Silences(ctx)
			if err != nil {
				return err
			}

			return a.Show(silenceTable(a, list.Silences...), list.Silences)
		}),
	})
}

func unsilenceCommand(a *cli.App) *cobra.Command {
	return a.Writes(&cobra.Command{
		Use: "unsilence SILENCE", Short: "Delete a silence before it expires", Args: cli.Exactly(1, "one silence ID"),
		Long:    `Delete a silence. Alerts that it suppressed are sent if they are still active.`,
		Example: `  meshctl alerts unsilence 9f2c41d07ab3e568`,
		RunE: a.Query(func(ctx context.Context, api *client.Client, args []string) error {
			deleted, err := api.Unsilence(ctx, args[0])
			if a.DryRun {
				return a.FinishDryRun(err, cli.Change{Kind: "silence", Name: args[0], Change: "deleted"})
			}
			if err != nil {
				return err
			}

			return a.ShowText(terminal.Sprintf("silence %s: deleted\n", deleted.ID), silenceTable(a, deleted), deleted)
		}),
	})
}

func silenceTable(a *cli.App, silences ...client.Silence) cli.Table {
	table := cli.Table{Columns: []string{"ID", "TARGET", "UNTIL", "BY", "COMMENT", "CREATED"}, Wide: 5}
	for _, s := range silences {
		table.Add(s.ID, s.ID, s.Target(), a.Time(s.Until), s.By, s.Comment, a.Time(s.At))
	}

	return table
}

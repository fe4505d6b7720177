package doctor

import (
	"context"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/server/client"
)

// This file predicts dry runs for servers up to 0.4.0, which have no dry-run routes. Scripts depend on its exit codes and JSON.

func notWritable(target string) error {
	return cli.Fail(cli.ExitPermission, "permission denied: %s requires write permission on everything that it is about", target)
}

// withPermission looks up whether the caller may acknowledge and silence an active alert. Unless its incident lists it, that is assumed.
func withPermission(ctx context.Context, api *client.Client, active client.Alert) (client.IncidentAlert, error) {
	alert := client.IncidentAlert{Alert: active, Writable: true}
	if active.Incident == "" {
		return alert, nil
	}

	found, err := api.Incident(ctx, active.Incident)
	if listed := alertIn(found, active.ID); listed.ID == active.ID {
		alert.Writable = listed.Writable
	}

	return alert, err
}

func legacyUnsilence(ctx context.Context, a *cli.App, api *client.Client, id string) error {
	list, err := api.Silences(ctx)
	if err != nil {
		return err
	}

	i := slices.IndexFunc(list.Silences, func(s client.Silence) bool { return s.ID == id })

	switch {
	case i < 0:
		return cli.Fail(cli.ExitNotFound, "no silence that you can read has the ID %q", id)
	case !list.Silences[i].Writable:
		return notWritable("silence " + id)
	default:
		return cli.ShowLegacyDryRun(a, cli.Change{Kind: "silence", Name: id, Change: "deleted"})
	}
}

func legacySilence(ctx context.Context, a *cli.App, api *client.Client, id string, req client.SilenceRequest) error {
	change := cli.Change{Kind: "alert", Name: req.Alert, Change: "silenced"}
	permission := client.CanRequest{Verb: catalog.VerbWrite, Kind: "node", Name: req.Node}

	switch {
	case req.Alert != "":
		if _, err := writableAlert(ctx, api, id); err != nil {
			return err
		}

		return cli.ShowLegacyDryRun(a, change)
	case req.Node != "":
		change.Kind, change.Name = "node", req.Node
	default:
		name, err := a.Name(req.Service)
		if err != nil {
			return err
		}

		change.Kind, change.Name = "service", name.String()
		permission.Kind, permission.Namespace, permission.Name = "service", name.Namespace, name.Name
	}

	if err := cli.Require(ctx, api, permission); err != nil {
		return err
	}

	return cli.ShowLegacyDryRun(a, change)
}

// writableAlert is like findAlert, but fails unless the caller may acknowledge and silence the alert.
func writableAlert(ctx context.Context, api *client.Client, id string) (client.IncidentAlert, error) {
	alert, err := findAlert(ctx, api, id)
	if err == nil && !alert.Writable && alert.End.IsZero() { // the list of active alerts has no permissions
		alert, err = withPermission(ctx, api, alert.Alert)
	}
	if err == nil && !alert.Writable {
		err = notWritable("alert " + alert.ID)
	}

	return alert, err
}

func legacyAcknowledgment(ctx context.Context, a *cli.App, api *client.Client, id, change string) error {
	alert, err := writableAlert(ctx, api, id)
	if err != nil {
		return err
	}
	if !alert.End.IsZero() {
		return cli.Fail(cli.ExitConflict, "alert %s is already resolved", alert.ID)
	}

	return cli.ShowLegacyDryRun(a, cli.Change{Kind: "alert", Name: alert.ID, Change: change})
}

func legacyTestAlerts(ctx context.Context, a *cli.App, api *client.Client, would cli.Change) error {
	if err := cli.Require(ctx, api, cli.WriteTo("operator", "")); err != nil {
		return err
	}

	return cli.ShowLegacyDryRun(a, would)
}

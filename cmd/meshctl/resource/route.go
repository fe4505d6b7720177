package resource

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/server/client"
)

// RouteCommand returns the route command.
func RouteCommand(a *cli.App) *cobra.Command {
	return cli.Group(&cobra.Command{
		Use: "route", Short: "Review and undo changes to routes and service policies",
		Long: `Review and undo changes to routes and service policies. To create or change them,
define them in a manifest and run "meshctl apply":

    service_policy "api" { subsets = { v1 = { version = "v1" }, v2 = { version = "v2" } } }
    route "api" { rules = [{ to = [{ subset = "v1", weight = 95 }, { subset = "v2", weight = 5 }] }] }

To list them, use "meshctl get routes" and "meshctl get service_policies".`,
		Example: `  meshctl route history api
  meshctl route undo 8841`,
	}, routeHistoryCommand(a), undoCommand(a, client.KindRoute, "routes and service policies", (*client.Client).UndoRoute))
}

func routeHistoryCommand(a *cli.App) *cobra.Command {
	var f historyFlags
	c := &cobra.Command{
		Use: "history [SERVICE]", Short: "Show changes to routes and service policies, newest first",
		Example: `  meshctl route history api --since 24h`,
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args) > 1 {
				return cli.Usage("route history accepts at most one service")
			}
			f.Destination = strings.Join(args, "")
			h, err := f.read(cmd.Context(), a, (*client.Client).RouteHistory)
			if err != nil {
				return err
			}
			t := cli.Table{Columns: []string{"REVISION", "TIME", "BY", "KIND", "NAME", "CHANGE", "FIELDS", "WHO", "NOTE"}, Wide: 7}
			return showTransactions(a, h, t, func(c client.Change) []string {
				return []string{string(c.Kind), c.Name, c.Change, excerpt(a, changedFields(c))}
			})
		},
	}
	f.define(c)
	return cli.Reads(c)
}

// changedFields summarizes an update in one line.
func changedFields(c client.Change) string {
	fields, err := fieldChanges(c.Before, c.After)
	if err != nil || c.Change != client.ChangeUpdated {
		return ""
	}
	texts := make([]string, len(fields))
	for i, f := range fields {
		texts[i] = strings.TrimSpace(f.String())
	}
	return strings.Join(texts, "; ")
}

func routeRow(a *cli.App, i client.Item, spec traffic.Route, st traffic.RouteStatus) []string {
	var rules []string
	var end *time.Time
	for n := range spec.Rules {
		rules = append(rules, spec.Rules[n].String())
		if at, ok := st.FaultEnds[n]; ok && (end == nil || at.After(*end)) {
			end = &at
		}
	}
	ends := ""
	if end != nil {
		ends = a.Expiry(end, time.Now().After(*end))
	}
	return []string{i.Name, excerpt(a, strings.Join(rules, "; ")), ends, strings.Join(spec.OverrideFrom, ","), strconv.FormatUint(i.Revision, 10)}
}

func servicePolicyRow(_ *cli.App, i client.Item, spec traffic.ServicePolicy, _ noStatus) []string {
	var ports []string
	for _, p := range spec.Ports {
		ports = append(ports, p.Name)
	}
	timeout := ""
	if spec.Timeouts.Request != nil {
		timeout = spec.Timeouts.Request.String()
	}
	return []string{
		i.Name, strings.Join(slices.Sorted(maps.Keys(spec.For("").Subsets)), ","), spec.DefaultSubset, timeout, strings.Join(spec.Retry.On, ","),
		string(spec.Balance), strings.Join(ports, ","), strconv.FormatUint(i.Revision, 10),
	}
}

// ejectedText returns the note about outlier ejection that is appended to an instance's health.
func ejectedText(e *client.Ejected) string {
	if e == nil {
		return ""
	}
	reasons := slices.Compact(slices.Sorted(maps.Values(e.By)))
	return fmt.Sprintf(", ejected by %d of %d callers (%s)", len(e.By), e.Callers, strings.Join(reasons, ", "))
}

// routedServices returns the services whose route, service policy, rollout, adoption or ingress gateway is among the changes.
func routedServices(changes []client.Change) (names []catalog.Name) {
	for _, c := range changes {
		if name, err := catalog.ParseName(c.Name); err == nil && (c.Kind.IsTraffic() || c.Kind == client.KindGateway || c.Kind == client.KindAdoption) {
			names = addNames(names, []catalog.Name{name})
		}
	}
	return names
}

// applyFiles calls Apply for resources that were read from files. It adds the file and line to server messages of the form "KIND NAME: FIELD".
func applyFiles(ctx context.Context, a *cli.App, api *client.Client, req client.ApplyRequest, resources []manifest.Resource) (client.Result, error) {
	locate := func(text *string) {
		about, rest, _ := strings.Cut(*text, ": ")
		field, _, _ := strings.Cut(rest, ": ")
		kind, name, _ := strings.Cut(about, " ")
		if k := client.Kind(kind); !k.IsTraffic() && k != client.KindGateway {
			return
		}
		if i := slices.IndexFunc(resources, func(r manifest.Resource) bool { return r.Kind == kind && r.Name == name }); i >= 0 {
			*text = resources[i].Place(field) + ": " + *text
		}
	}
	result, err := sendApply(ctx, a, api, req)
	for i, original := range result.Warnings {
		locate(&result.Warnings[i])
		if code, ok := result.WarningCodes[original]; ok {
			delete(result.WarningCodes, original)
			result.WarningCodes[result.Warnings[i]] = code
		}
	}
	if e, ok := errors.AsType[*client.Error](err); ok {
		for i := range e.Fields {
			locate(&e.Fields[i].Field)
		}
	}
	return result, err
}

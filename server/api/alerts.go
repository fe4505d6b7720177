package api

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/fair"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/diagnosis"
	"github.com/meshd/meshd/server/explain"
	"github.com/meshd/meshd/server/internal/dangling"
	"github.com/meshd/meshd/server/internal/incident"
	"github.com/meshd/meshd/server/internal/resource"
	"github.com/meshd/meshd/server/state"
)

// Alerts provides the active alerts of the mesh.
type Alerts interface {
	// Alerts returns the active alerts, most severe first. The slice must not be modified.
	Alerts(ctx context.Context) []client.Alert
	// Test sends an alert to each receiver of this server.
	Test(ctx context.Context, who string) []client.Delivery
}

// maxAlerts limits the alerts listed for one caller. Each namespace gets a fair share.
const maxAlerts = 2000

// alerts responds from this server's local state, because alerts matter most when there is no leader.
func (a *API) alerts(c *call) (any, error) {
	visible, grouped := visibleAlerts(a, c, a.cfg.Alerts.Alerts(c.Context()))
	suggestNames(dangling.New(a.cfg.State.Snapshot(), a.cfg.Info.TrustDomain, c.who), visible)

	out := client.Alerts{Alerts: visible}
	listed, rest := fair.Keep(out.Alerts, maxAlerts, func(one client.Alert) [2]string {
		return [2]string{fair.Namespace(cmp.Or(one.Source, one.Service)), one.Severity}
	})
	if len(rest) > 0 {
		if grouped {
			listed = diagnosis.Ranked(listed) // a cause may be among the rest
		}
		worst := slices.MinFunc(rest, func(a, b client.Alert) int { return cmp.Compare(a.Severity, b.Severity) })
		out.Alerts = append(listed, client.Alert{
			ID: "more", Code: "more", Severity: worst.Severity, Since: worst.Since,
			Summary: fmt.Sprintf("%d more alerts are not listed", len(rest)), Cause: "most severe: " + worst.Summary, Command: "meshctl check --all",
		})
	}
	return out, nil
}

// suggestNames adds the nearest name to the alerts about a service that doesn't exist. It depends on what the reader
// may read, so recorded alerts and notifications have none.
func suggestNames(names *dangling.Checker, alerts []client.Alert) {
	for i, alert := range alerts {
		service, err := catalog.ParseName(alert.Service)
		if err != nil || alert.Code != "denied" && alert.Code != "service_empty" {
			continue
		}

		for _, finding := range names.CheckUpstream(service) {
			if finding.Nearest != "" {
				alerts[i].Cause += "; did you mean " + finding.Nearest + "?"
			}
		}
	}
}

// visibleAlerts returns the alerts that the caller may see, and whether any active alert is a symptom of another.
func visibleAlerts(a *API, c *call, active []client.Alert) (visible []client.Alert, grouped bool) {
	visible = []client.Alert{}
	byID := map[string]client.Alert{}

	for _, one := range a.cfg.Incidents.Annotate(active, incidentReader{a}.marks()) {
		grouped = grouped || one.CausedBy != ""

		if one.Code == diagnosis.CodeStale || c.seesAlert(one) { // a stale list is stale for every reader
			byID[one.ID] = one // a cause precedes its symptoms
			visible = append(visible, incident.ConcealCause(c.visibleParts(one), byID[one.CausedBy]))
		}
	}

	if grouped { // neither a reference nor the order may reveal a hidden alert
		visible = diagnosis.Ranked(visible)
	}

	return visible, grouped
}

// visibleParts filters the fields of a visible alert that need further permissions. It applies to active and recorded alerts.
func (c *call) visibleParts(alert client.Alert) client.Alert {
	alert.Path = c.visiblePath(alert.Path)

	return alert
}

// visiblePath replaces the services in a symptom's path that the caller may not read.
func (c *call) visiblePath(path string) string {
	services := strings.Split(path, diagnosis.PathArrow)
	for i, service := range services {
		if service != "" && !c.seesAlert(client.Alert{Service: service}) {
			services[i] = diagnosis.PathGap
		}
	}
	return strings.Join(slices.Compact(services), diagnosis.PathArrow)
}

// seesAlert reports whether the caller may read something that the alert is about.
func (c *call) seesAlert(a client.Alert) bool {
	reads := func(resource acl.Resource, service string) bool {
		namespace, name, ok := strings.Cut(service, "/")
		return ok && c.may(acl.Read, resource, acl.Request{Namespace: namespace, Name: name})
	}
	switch {
	case a.Code == explain.CodeReference:
		return c.seesReference(a)
	case a.Code == diagnosis.CodeIntention, a.Code == diagnosis.CodeIntentionExpiring:
		return reads(acl.Intention, a.Service)
	case a.Service == "" && a.Node == "":
		return c.may(acl.Read, acl.Operator, acl.Request{})
	default:
		return reads(acl.Service, a.Service) || !strings.Contains(a.Source, ":") && reads(acl.Service, a.Source) ||
			a.Node != "" && c.may(acl.Read, acl.Node, resource.NamedScope(a.Node))
	}
}

func (a *API) testAlerts(c *call) (any, error) {
	if a.cfg.AlertReceivers == 0 {
		return nil, &client.Error{
			Code: client.CodeNotFound, Message: "server " + a.cfg.Info.Server + " has no alert receivers configured",
			Next: "add webhooks or alertmanagers to the alerts block in server.hcl, and restart the server",
		}
	}
	if state.IsDryRun(c.Context()) {
		return client.Deliveries{Deliveries: []client.Delivery{}}, nil
	}
	return client.Deliveries{Deliveries: a.cfg.Alerts.Test(c.Context(), c.who.String())}, nil
}

// seesReference reports whether the caller may read the resource that an alert of explain.ReferenceAlerts is about.
func (c *call) seesReference(a client.Alert) bool {
	return c.caller().MayAccess(acl.Read, explain.AlertReferrer(a))
}

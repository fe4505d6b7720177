package consulimport

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/meshd/meshd/internal/platform/consul"
)

// importHealth carries the health that a running Consul reports over to a host's instances. Checks whose definitions
// are known do that by themselves. It reports the others, and marks the instances that must start in maintenance.
func (t *translator) importHealth(h *host) {
	n := h.live
	if n == nil || len(h.instances) == 0 && !h.nomadClient {
		return
	}

	t.reportMissingChecks(n, "")

	if _, found := maintenanceIn(n.checks[""]); found && h.nomadClient {
		t.Notes = append(t.Notes, differenceNote("node/"+n.name, "maintenance", consul.Difference{
			Kind: "node-maintenance", Subject: n.name,
			Text:   "the node is in maintenance, which its Nomad jobs won't be in the mesh",
			Remedy: "end the maintenance in Consul, or drain the node in the mesh before it runs jobs",
		}))
	}

	sidecars := n.sidecars(h.instances)
	h.maintenance = map[*instance]map[string]string{}

	for _, i := range h.instances {
		complete := i.Definition.ConsulHealth
		checks := slices.Concat(n.checks[i.ID], n.checks[""])
		t.reportMissingChecks(n, i.ID)

		for _, id := range sidecars[i.ID] {
			complete = complete && len(n.missing(id)) == 0
			checks = append(checks, n.checks[id]...)

			t.reportMissingChecks(n, id)
			t.reportSidecarMaintenance(n, id)
		}

		if markers := maintenanceMarkers(checks, complete); len(markers) > 0 {
			h.maintenance[i] = markers
			t.Notes = append(t.Notes, Note{
				Effect: Changed, Where: "node/" + n.name, Field: "service " + i.ID,
				Text: fmt.Sprintf("starts in maintenance (%s), and gets no calls until you end that on its host",
					cmp.Or(markers[consul.MetaMaintenance], markers[consul.MetaNodeMaintenance])),
			})
		}
	}
}

// maintenanceMarkers returns the metadata that puts an instance in maintenance, if any. checks are all that apply to
// it in Consul, and complete says whether all of them were imported.
func maintenanceMarkers(checks []liveCheck, complete bool) map[string]string {
	markers := map[string]string{}

	ofNode := slices.DeleteFunc(slices.Clone(checks), func(c liveCheck) bool { return c.ServiceID != "" })
	if reason, found := maintenanceIn(ofNode); found {
		markers[consul.MetaNodeMaintenance] = reason
	}

	ofService := slices.DeleteFunc(slices.Clone(checks), func(c liveCheck) bool { return c.ServiceID == "" })
	failing := slices.IndexFunc(checks, func(c liveCheck) bool {
		return c.isFailing() && !c.isMaintenance() && !c.isSidecarDefault()
	})

	if reason, found := maintenanceIn(ofService); found {
		markers[consul.MetaMaintenance] = reason
	} else if failing >= 0 && !complete {
		reason := fmt.Sprintf("check %q was failing in Consul, and not all checks were imported", checks[failing].CheckID)
		markers[consul.MetaMaintenance] = oneLine(reason)
	}

	return markers
}

// maintenanceIn returns the reason of the first check that represents maintenance mode.
func maintenanceIn(checks []liveCheck) (reason string, found bool) {
	at := slices.IndexFunc(checks, liveCheck.isMaintenance)
	if at < 0 {
		return "", false
	}

	reason = oneLine(checks[at].Notes)
	if reason == consul.MaintenanceEnded {
		reason = ""
	}

	return cmp.Or(reason, "no reason provided"), true
}

func (t *translator) reportMissingChecks(n *liveNode, serviceID string) {
	for _, c := range n.missing(serviceID) {
		note := differenceNote("node/"+n.name, "check "+c.CheckID, consul.Difference{
			Kind: "missing-check", Subject: n.name + "/" + c.CheckID, Value: []string{c.ServiceID, c.Type},
			Text:   "Consul's catalog doesn't have its definition, so the instance would get calls while it is unhealthy",
			Remedy: "add --files with the configuration of this host, or accept this if the application registers the check itself",
		})
		note.Effect = Dropped
		t.Notes = append(t.Notes, note)
	}
}

func (t *translator) reportSidecarMaintenance(n *liveNode, sidecarID string) {
	if _, found := maintenanceIn(n.checks[sidecarID]); found {
		t.Notes = append(t.Notes, differenceNote("node/"+n.name, "service "+sidecarID, consul.Difference{
			Kind: "sidecar-maintenance", Subject: n.name + "/" + sidecarID,
			Text:   "the sidecar's maintenance applies to its service, which also leaves DNS and the passing list",
			Remedy: "end the sidecar's maintenance in Consul, and import again",
		}))
	}
}

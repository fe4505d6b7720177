package consulapi

import (
	"slices"
	"strings"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/agent/check"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
)

// The checks that the agent adds automatically. reachCheck has a suffix if there are several ports.
const listenCheck, reachCheck, proxyCheck = "listening", "reachable", "mesh-proxy"

// isRegistration reports whether the instance is a Consul registration, belongs to a Connect job, or has consul_health.
// Consul's health rules then apply: see DESIGN.md.
func (i *instance) isRegistration() bool { return i.listed.ID != "" }

// isGateway reports whether the instance belongs to a gateway job, whose port the proxy serves.
func (i *instance) isGateway() bool {
	return isNomadID(i.listed.ID) && len(i.Ports) == 0 && i.listed.Port != 0 && !i.Tenancy.Excluded
}

// relevantChecks returns the states that count for Consul's clients. Consul never probes a port by
// itself, and a sidecar's health matters only to the clients that connect through it.
func (i *instance) relevantChecks(states []catalog.CheckState, throughProxy bool) []catalog.CheckState {
	if !i.isRegistration() {
		return states
	}

	var relevant []catalog.CheckState

	for _, state := range states {
		probesPort := state.Name == listenCheck || i.External != "" && strings.HasPrefix(state.Name, reachCheck)

		if probesPort || state.Name == proxyCheck && !throughProxy {
			// A registered check can have the same name. It precedes the automatic one.
			_, registered := i.listed.Checks[state.Name]
			if !registered || slices.ContainsFunc(relevant, func(s catalog.CheckState) bool { return s.Name == state.Name }) {
				continue
			}
		}

		relevant = append(relevant, state)
	}

	return relevant
}

// checks returns the instance's checks for clients that connect to it directly.
func (i *instance) checks() api.HealthChecks { return i.checksFor(false) }

// checksFor returns the checks that eachCheck visits.
func (i *instance) checksFor(throughProxy bool) (all api.HealthChecks) {
	id, name := i.serviceID(), i.name()
	tags := append([]string{}, i.ListedTags()...)

	i.eachCheck(throughProxy, func(c consul.ListedCheck, health catalog.Health, output string) {
		all = append(all, &api.HealthCheck{
			Node: i.Node, CheckID: c.ID, Name: c.Name, Notes: c.Notes, Type: c.Type, Status: statusOf(health), Output: output,
			ServiceID: id, ServiceName: name, ServiceTags: tags, CreateIndex: i.created, ModifyIndex: i.modified,
		})
	})

	return all
}

// eachCheck calls add for the instance's checks, and with a critical one for each other reason not to use it.
func (i *instance) eachCheck(throughProxy bool, add func(c consul.ListedCheck, health catalog.Health, output string)) {
	if i.isAgent {
		return
	}

	id, unchecked := i.serviceID(), true

	for _, state := range i.relevantChecks(i.status.Checks, throughProxy) {
		if own, ok := i.listed.Checks[state.Name]; ok {
			own.Name = checkTitle(own.Name, i.name())
			add(own, state.Health, state.Output)
			unchecked = false
		} else if !strings.HasPrefix(state.Name, nodeCheckPrefix) {
			add(consul.ListedCheck{ID: i.checkID(state.Name), Name: state.Name}, state.Health, state.Output)
			unchecked = false
		}
	}

	if i.status.Drain {
		maintenance := consul.ListedCheck{ID: api.ServiceMaintPrefix + id, Name: maintenanceTitle, Notes: i.listed.Maintenance, Type: maintenanceType}
		add(maintenance, catalog.HealthCritical, "")
	}

	// An instance always has a check, because Traefik and Fabio detect new instances by their checks.
	summary := consul.ListedCheck{ID: "mesh:" + id, Name: "mesh"}

	switch {
	case i.status.Down != "" && (throughProxy || !i.isRegistration() || i.isGateway()):
		add(summary, catalog.HealthCritical, i.status.Down)
	case len(i.status.Checks) == 0:
		add(summary, i.status.Health, "")
	case unchecked:
		add(summary, catalog.HealthPassing, "")
	}
}

// A checkRow is an api.HealthCheck as Consul sends it, with an empty definition. The SDK's encoder for that field takes
// longer than the rest of the check.
type checkRow struct {
	Node, CheckID, Name, Status, Notes, Output string
	ServiceID, ServiceName                     string
	ServiceTags                                []string
	Type                                       string
	ExposedPort                                int
	Definition                                 struct{}
	CreateIndex, ModifyIndex                   uint64
}

func checkRowOf(c *api.HealthCheck) checkRow {
	return checkRow{
		Node: c.Node, CheckID: c.CheckID, Name: c.Name, Status: c.Status, Notes: c.Notes, Output: c.Output,
		ServiceID: c.ServiceID, ServiceName: c.ServiceName, ServiceTags: c.ServiceTags, Type: c.Type,
		CreateIndex: c.CreateIndex, ModifyIndex: c.ModifyIndex,
	}
}

func checkRows(checks []*api.HealthCheck) []checkRow {
	rows := make([]checkRow, len(checks))
	for i, c := range checks {
		rows[i] = checkRowOf(c)
	}

	return rows
}

// redirectsOf returns the checks that follow redirects, by name.
func redirectsOf(checks []consul.Check) map[string]check.Redirects {
	redirects := map[string]check.Redirects{}

	for _, c := range checks {
		if c.Check.HTTP != "" && !c.DisableRedirects {
			redirects[c.Check.Name] = check.Redirects{TLSServerName: c.TLSServerName, TLSSkipVerify: c.TLSSkipVerify}
		}
	}

	return redirects
}

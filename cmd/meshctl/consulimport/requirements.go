package consulimport

import (
	"cmp"
	"maps"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/internal/platform/consul"
)

// Requirements returns the calls that fail closed, and what the mesh and its hosts need before the output can be used.
func (r *Result) Requirements() (notes []Note) {
	notes = slices.Clone(r.closed)
	add := func(where, text string) { notes = append(notes, Note{Effect: Changed, Where: where, Text: text}) }
	definitions := slices.Concat(slices.Collect(maps.Values(r.Definitions))...)

	if slices.ContainsFunc(Specs(r.Resources), hasPolicyRules) {
		add("manifests", "subset rules and failover rules need feature level 8: "+
			"upgrade servers and agents to a version newer than 0.5.0 before you apply the manifests")
	}

	if slices.ContainsFunc(Specs(r.Resources), needsDatacenterLevel) {
		add("manifests", "exports of a whole namespace need feature level 9: "+
			"upgrade servers and agents to a version newer than 0.6.0 before you apply the manifests")
	}

	if len(r.Peers) > 0 {
		add(PeersFile, r.peerRequirement())
	}

	if slices.ContainsFunc(definitions, startsInMaintenance) {
		add("service files", "some instances start in maintenance, so their hosts need an agent newer than 0.6.0: "+
			"older agents send them calls")
	}

	if slices.ContainsFunc(definitions, listsOtherNumbers) {
		add("service files", "some instances are listed with another port or weight than mesh calls use, "+
			"so their hosts need an agent newer than 0.6.0: older agents list the mesh's")
	}

	if slices.ContainsFunc(definitions, hasConsulCheckFields) {
		add("service files", "the hosts need an agent newer than 0.5.0: "+
			"older agents reject a whole service file that has consul_health, follow_redirects or initial_status")
	} else if slices.ContainsFunc(definitions, isReplaceable) {
		add("service files", "the hosts need an agent newer than 0.5.0: "+
			"older agents don't let a registration replace a service file")
	}

	if len(r.NodeChecks) > 0 {
		add("service files", "hosts with node checks need an agent newer than 0.7.0: older agents reject "+NodeChecksFile+".yaml")
	}

	nodeChecks := catalog.Definition{Checks: slices.Concat(slices.Collect(maps.Values(r.NodeChecks))...)}
	if slices.ContainsFunc(definitions, hasTTLCheck) || hasTTLCheck(nodeChecks) {
		add("health checks", "hosts with TTL checks need a consul_api block and a token that can update the checks: "+
			"otherwise their services turn critical")
	}

	return append(notes, r.agentSettings...)
}

func hasPolicyRules(spec any) bool {
	policy, ok := spec.(traffic.ServicePolicy)
	return ok && policy.HasRules()
}

func hasConsulCheckFields(d catalog.Definition) bool {
	return d.ConsulHealth || slices.ContainsFunc(d.Checks, func(c catalog.Check) bool {
		return c.FollowRedirects || c.InitialStatus != ""
	})
}

func isReplaceable(d catalog.Definition) bool { return d.Meta[consul.MetaReplaceable] == "true" }

func listsOtherNumbers(d catalog.Definition) bool {
	return d.Meta[consul.MetaPort] != "" || d.Meta[consul.MetaWeights] != ""
}

func startsInMaintenance(d catalog.Definition) bool {
	reason := cmp.Or(d.Meta[consul.MetaMaintenance], d.Meta[consul.MetaNodeMaintenance])
	return reason != "" && reason != consul.MaintenanceEnded
}

func hasTTLCheck(d catalog.Definition) bool {
	return slices.ContainsFunc(d.Checks, func(c catalog.Check) bool { return c.TTL != 0 })
}

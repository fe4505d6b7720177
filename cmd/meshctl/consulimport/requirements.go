package consulimport

import (
	"maps"
	"slices"

	"github.com/meshd/meshd/catalog"
)

// Requirements returns the calls that fail closed, and what the mesh and its hosts need before the output can be used.
func (r *Result) Requirements() (notes []Note) {
	notes = slices.Clone(r.closed)
	add := func(where, text string) { notes = append(notes, Note{Effect: Changed, Where: where, Text: text}) }
	definitions := slices.Concat(slices.Collect(maps.Values(r.Definitions))...)

	if len(r.Peers) > 0 {
		add(PeersFile, r.peerRequirement())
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

func hasTTLCheck(d catalog.Definition) bool {
	return slices.ContainsFunc(d.Checks, func(c catalog.Check) bool { return c.TTL != 0 })
}

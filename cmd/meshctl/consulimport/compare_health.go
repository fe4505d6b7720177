package consulimport

import (
	"cmp"
	"encoding/json"
	"maps"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
)

// compareHealth returns the instances whose service files have other checks or another maintenance mode than an
// import would give them now. The files may have been edited, or written before Consul's state changed.
func (r *Result) compareHealth(files map[catalog.InstanceKey]catalog.Definition) (all []Unknown) {
	for node, definitions := range r.converted {
		for _, want := range definitions {
			file, exists := files[catalog.InstanceKey{Service: want.Ref(), Node: node, ID: want.InstanceID()}]
			if !exists {
				continue
			}

			label := node + "/" + want.InstanceID()
			add := func(kind, field, text string, value any) {
				d := consul.Difference{Kind: kind, Subject: label, Value: value, Text: text, Remedy: "import again"}
				all = append(all, unknownOf("instance "+label, field, d))
			}

			if theirs, ours, same := compareChecks(want, file); !same {
				add("checks", "checks", "its service file has other health checks than Consul", []any{theirs, ours})
			}

			switch inConsul := startsInMaintenance(want); {
			case !isReplaceable(want) || inConsul == startsInMaintenance(file): // Consul's files don't say
			case inConsul:
				add("maintenance", "meta", "gets no calls in Consul, but its service file isn't in maintenance", true)
			default:
				add("maintenance", "meta", "its service file is in maintenance, which has ended in Consul", false)
			}
		}
	}

	return all
}

// compareNodeChecks returns the nodes whose files have other node checks than an import would give them now.
func (r *Result) compareNodeChecks() (all []Unknown) {
	for node, want := range r.convertedNodeChecks {
		// The files may have more, to replace the checks that were dropped.
		theirs, ours, same := compareChecks(catalog.Definition{Checks: want}, catalog.Definition{Checks: r.NodeChecks[node]})
		if !same {
			all = append(all, unknownOf("node "+node, "checks", consul.Difference{
				Kind: "node-checks", Subject: node, Value: []any{theirs, ours},
				Text: "its files have other node checks than Consul", Remedy: "import again",
			}))
		}
	}

	return all
}

// compareChecks reports whether a file has the checks that were converted. If some could not be, the file may have more.
func compareChecks(want, file catalog.Definition) (theirs, ours map[string]string, same bool) {
	theirs, ours = encodeChecks(want), encodeChecks(file)

	if !want.ConsulHealth {
		maps.DeleteFunc(ours, func(name, _ string) bool { return theirs[name] == "" })
	}

	return theirs, ours, maps.Equal(theirs, ours) && (file.ConsulHealth || !want.ConsulHealth)
}

// encodeChecks returns a definition's health checks by name. It omits the user of a command, which the report asks to
// review, and the initial status, which depends on the time of the import.
func encodeChecks(d catalog.Definition) map[string]string {
	all := map[string]string{}

	for _, c := range d.Checks {
		c.User, c.InitialStatus = "", ""

		if data, err := json.Marshal(c); err == nil && c.Role == "" {
			all[c.Name] = string(data)
		}
	}

	return all
}

func isReplaceable(d catalog.Definition) bool { return d.Meta[consul.MetaReplaceable] == "true" }

func startsInMaintenance(d catalog.Definition) bool {
	reason := cmp.Or(d.Meta[consul.MetaMaintenance], d.Meta[consul.MetaNodeMaintenance])
	return reason != "" && reason != consul.MaintenanceEnded
}

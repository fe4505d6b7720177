package consulimport

import (
	"slices"
	"strings"

	"github.com/meshd/meshd/internal/platform/consul"
)

// noteDatacenter records the datacenter in an agent's configuration, which Consul converts to lowercase.
func (t *translator) noteDatacenter(config consul.Object) {
	name := strings.ToLower(config.Text("datacenter"))
	if name != "" && !slices.Contains(t.datacenters, name) {
		t.datacenters = append(t.datacenters, name)
	}
}

// datacenter returns the name of the imported datacenter, or "" if the input names none or several.
func (t *translator) datacenter() string {
	if len(t.datacenters) != 1 {
		return ""
	}

	return t.datacenters[0]
}

// reportDatacenters notes that the input mixes the hosts of several datacenters.
func (t *translator) reportDatacenters() {
	if len(t.datacenters) > 1 {
		t.Notes = append(t.Notes, Note{
			Effect: Changed, Where: "datacenters " + oneLine(strings.Join(t.datacenters, ", ")),
			Text: "were merged, so calls reach the instances of all of them: import each datacenter separately",
		})
	}
}

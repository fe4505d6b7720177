package resource

import (
	"encoding/json"
	"fmt"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/gateway"
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/client"
)

// checkEffective rejects a changed spec in which a restriction or a routing rule would have no effect, so that more callers would get
// in, or calls would go elsewhere. Stored specs aren't checked, because earlier versions accepted these mistakes.
func checkEffective(written Resource, change client.Change) error {
	if err := manifest.LimitsOf(string(change.Kind)).Check(change.After); err != nil {
		return err
	}

	var p catalog.Problems

	switch spec := written.decoded().(type) {
	case traffic.Route:
		return traffic.CheckReachable(spec.Rules)
	case traffic.ServicePolicy:
		return spec.CheckAuthorizedPaths()
	case gateway.Gateway:
		for i, site := range spec.Sites {
			p.Under(fmt.Sprintf("sites[%d]", i), traffic.CheckReachable(site.Rules))
		}
	case intentions.Intention:
		// Loopholes that are already stored must not block a change that narrows access, such as a new expiry.
		var stored intentions.Intention
		_ = json.Unmarshal(change.Before, &stored) // a new intention has none

		for _, loophole := range spec.Loopholes() {
			if !slices.Contains(stored.Loopholes(), loophole) {
				p.Add("", "%s", loophole)
			}
		}
	}

	return p.Err()
}

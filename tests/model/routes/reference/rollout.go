package reference

import (
	"slices"
	"strings"
)

// A Rollout is a canary release of api from version "1" to version "2", with all traffic on one of them.
type Rollout struct {
	// Percent is the share of version "2": 0 or 100.
	Percent float64
	// Retired are the versions that lost this rollout or an earlier one.
	Retired []string
}

// Serving returns the instances that receive api's calls if it has no route, as docs/reference/rollouts.md specifies. failover
// means that api fails over to pay. The result is a list of IDs, and is empty if the calls fail.
func (r Rollout) Serving(instances []Instance, failover bool) string {
	pick := func(service string, versions ...string) string {
		var ids []string

		for _, i := range instances {
			version := i.Meta["version"]
			retired := service == "api" && slices.Contains(r.Retired, version)

			if i.Service == service && i.Healthy && !retired && (versions == nil || slices.Contains(versions, version)) {
				ids = append(ids, i.ID)
			}
		}

		return strings.Join(ids, " ")
	}

	var order []string
	if r.Percent > 0 {
		order = append(order, pick("api", "2"))
	}
	order = append(order, pick("api", "1"))
	if failover {
		order = append(order, pick("pay"))
	}
	order = append(order, pick("api"))

	for _, ids := range order {
		if ids != "" {
			return ids
		}
	}

	return ""
}

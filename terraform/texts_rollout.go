package terraform

// rolloutTexts is the part of texts about rollouts. route has the texts of a sticky key.
func rolloutTexts(route map[string]string) map[string]string {
	all := map[string]string{
		"rollout": "Moves the traffic of a service to a new version in steps, and back if a guard fails. The servers run it: Terraform doesn't wait, " +
			"and neither a step nor a return is drift. `meshctl rollout status NAME --wait` tells the outcome.",
		"rollout.namespace":    "The namespace, by default `default`.",
		"rollout.name":         "The name of the service.",
		"rollout.to":           "The meta values of the new version. Other values begin the next rollout.",
		"rollout.from":         "The meta values of the old version. By default, the versions that have the traffic when the rollout begins.",
		"rollout.steps":        "The new version's shares in percent, rising to 100. By default, `[1, 5, 25, 100]`.",
		"rollout.every":        "How long each step is watched, by default `10m`.",
		"rollout.guards":       "Bounds such as `errors<1%` (the default), `p99<300ms` or `p50<old*1.5`.",
		"rollout.min_requests": "How many requests the new version needs in each step, by default 50.",
		"rollout.ready_within": "How long to wait for the first healthy instance of the new version, by default `10s`.",
		"rollout.sticky":       "Keeps the requests with one key on one version, where their rule has no key.",
		"rollout.except":       "The names of the route's rules that the rollout leaves alone.",
	}
	for _, field := range []string{"header", "cookie", "jwt_claim", "source"} {
		all["rollout.sticky."+field] = route["route.rules.sticky."+field]
	}
	return all
}

package terraform

// rolloutTexts returns the descriptions for rollouts. It reuses the sticky key descriptions in route.
func rolloutTexts(route map[string]string) map[string]string {
	all := map[string]string{
		"rollout": "Manages a rollout, a canary release that shifts a service's traffic to a new version in steps and rolls back automatically if a guard fails. " +
			"The servers run the rollout, so Terraform doesn't wait for it and doesn't treat its progress or a rollback as drift. " +
			"To wait for the result, run `meshctl rollout status NAME --wait`.",
		"rollout.namespace":    "The namespace. Defaults to `default`.",
		"rollout.name":         "The name of the service.",
		"rollout.to":           "The `meta` values that identify the new version. Changing them starts a new rollout.",
		"rollout.from":         "The `meta` values that identify the old version. Defaults to the versions that are receiving traffic when the rollout starts.",
		"rollout.steps":        "The percentage of traffic to send to the new version at each step, increasing to 100. Defaults to `[1, 5, 25, 100]`.",
		"rollout.every":        "How long to monitor each step. Defaults to `10m`.",
		"rollout.guards":       "The thresholds that the new version must meet, such as `errors<1%` (the default), `p99<300ms` or `p50<old*1.5`.",
		"rollout.allow_tcp":    "Accepts that guards see only failed connections, not failed requests, for TCP and UDP traffic. Required if the service has a `tcp` or `udp` port.",
		"rollout.min_requests": "The minimum number of requests that the new version must receive in each step. Defaults to 50.",
		"rollout.ready_within": "How long to wait for the first healthy instance of the new version. Defaults to `15m`.",
		"rollout.sticky":       "Sends requests with the same key to the same version. Applies only where the matching route rule has no sticky key of its own.",
		"rollout.except":       "The names of the route rules to exclude from the rollout.",
	}
	for _, field := range []string{"header", "cookie", "jwt_claim", "source", "path", "query", "ttl"} {
		all["rollout.sticky."+field] = route["route.rules.sticky."+field]
	}
	return all
}

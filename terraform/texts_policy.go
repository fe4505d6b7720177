package terraform

import (
	"maps"
	"strings"
)

// policyTexts returns the descriptions for observe mode, quotas, service labels and JWTs. It reuses descriptions in known.
func policyTexts(known map[string]string) map[string]string {
	all := map[string]string{
		"namespace.observe":        "Temporarily puts the namespace in observe mode. Calls to its services that match no intention are allowed from any service in the mesh, and are counted.",
		"namespace.observe.until":  "The time at which observe mode ends, such as `2030-01-31T18:00:00Z`. Must be no more than 90 days in the future.",
		"namespace.observe.reason": known["intention.reason"],

		"namespace.quota":                  "Resource quotas for the namespace. Changing them requires the `operator:write` permission.",
		"namespace.quota.services":         "The maximum number of services. Defaults to 20,000.",
		"namespace.quota.instances":        "The maximum number of registered instances. Defaults to 200,000.",
		"namespace.quota.intentions":       "The maximum number of intentions with a destination in the namespace, excluding deny-only intentions. Defaults to 200,000.",
		"namespace.quota.routes":           "The maximum number of routes. Defaults to 20,000.",
		"namespace.quota.service_policies": "The maximum number of service policies. Defaults to 20,000.",
		"namespace.quota.rollouts":         "The maximum number of rollouts. Defaults to 20,000.",
		"namespace.quota.gateways":         "The maximum number of ingress gateways. Defaults to 2,000.",
		"namespace.quota.exports":          "The maximum number of service exports. Defaults to 20,000.",
		"namespace.quota.regex_mib":        "The memory limit for compiled regular expressions, in MiB. Defaults to 256.",

		"intention.mode": "Either `enforce` (the default) or `observe`. In observe mode, the intention is not enforced, but the calls it would affect are counted.",
		"intention.observe": "A proposed change to evaluate in observe mode while the current intention stays in effect. " +
			"It replaces `action`, `rules`, `ports` and `jwt` as a group.",

		"intention.temporary": "Temporary access that overrides `action`, `rules`, `ports` and `jwt` as a group, in order of expiry. " +
			"The first entry that has not expired applies. After the last one, the intention's own settings apply again.",
		"intention.temporary.reason":  known["intention.reason"],
		"intention.temporary.expires": "The time at which this access ends, such as `2030-01-31T18:00:00Z`.",

		"intention.jwt":       "Requires a valid end-user JSON Web Token (JWT) on every request.",
		"intention.rules.jwt": "A condition on the end user's JWT. A deny rule also matches requests that have no valid token.",

		"label":             "Manages a service label, which names a group of services. An intention with the source `label:NAME` applies to all of them.",
		"label.name":        known["role.name"],
		"label.description": known["role.description"],
		"label.services":    "The services that have the label: `web` (in the `default` namespace), `ns/web` or `ns/*`.",

		"jwt_provider":            "Manages a JWT provider, an issuer of end-user tokens that intentions can require.",
		"jwt_provider.name":       known["role.name"],
		"jwt_provider.issuer":     "The exact value of the `iss` claim in the provider's tokens.",
		"jwt_provider.jwks_url":   "The `https://` URL from which the servers fetch the provider's public keys.",
		"jwt_provider.ca_pem":     "The PEM-encoded root certificates used to verify `jwks_url`. Defaults to the servers' system roots.",
		"jwt_provider.jwks":       "The public keys as an inline JSON Web Key Set. An alternative to `jwks_url`.",
		"jwt_provider.refresh":    "How often to fetch the keys. Defaults to `10s`.",
		"jwt_provider.key_grace":  "How long a key remains valid after it is removed from `jwks_url`. Defaults to `5m`.",
		"jwt_provider.clock_skew": "The clock skew to tolerate when checking a token's timestamps. Defaults to `1m`.",
		"jwt_provider.cookie":     "The name of a cookie that can contain the token, in addition to the header.",
		"jwt_provider.query":      "The name of a query parameter that can contain the token, in addition to the header.",
		"jwt_provider.header":     "The request header that contains the token. Defaults to `authorization`.",
	}
	for _, at := range []string{"intention.jwt.", "intention.rules.jwt."} {
		all[at+"provider"] = "The name of a `mesh_jwt_provider`."
		all[at+"audiences"] = "The accepted audiences. The `aud` claim must contain at least one of them. Use `*` on its own to accept any audience."
		all[at+"claims"] = "Claim conditions, all of which must match. If a claim is a list, only one of its values needs to match."
		all[at+"claims.name"] = "The name of the claim. Use dot notation for nested claims."
		all[at+"claims.present"] = "Matches if the claim has a value."
		for _, how := range []string{"exact", "prefix", "suffix", "regex"} {
			all[at+"claims."+how] = known["intention.rules.headers."+how]
		}
	}
	both := maps.Clone(known)
	maps.Copy(both, all)
	for path, text := range both {
		for _, field := range []string{"action", "rules", "ports", "jwt"} {
			if rest, ok := strings.CutPrefix(path, "intention."+field); ok {
				all["intention.observe."+field+rest] = text
				all["intention.temporary."+field+rest] = text
			}
		}
	}
	return all
}

package terraform

import (
	"maps"
	"strings"
)

// policyTexts describes observing, quotas, labels and JWTs. It takes the texts that they repeat from known.
func policyTexts(known map[string]string) map[string]string {
	all := map[string]string{
		"namespace.observe":        "For a time, lets all services of the mesh make the calls into the namespace that no intention covers, and counts them.",
		"namespace.observe.until":  "The end, such as `2030-01-31T18:00:00Z`. At most 90 days ahead.",
		"namespace.observe.reason": known["intention.reason"],

		"namespace.quota":                  "Limits on what the namespace can hold. Changing them needs the permission `operator:write`.",
		"namespace.quota.services":         "The most services. The default is 20,000.",
		"namespace.quota.instances":        "The most registered instances. The default is 200,000.",
		"namespace.quota.intentions":       "The most intentions to the namespace, without those that only deny. The default is 200,000.",
		"namespace.quota.routes":           "The most routes. The default is 20,000.",
		"namespace.quota.service_policies": "The most service policies. The default is 20,000.",
		"namespace.quota.rollouts":         "The most rollouts. The default is 20,000.",
		"namespace.quota.gateways":         "The most gateways. The default is 2,000.",
		"namespace.quota.exports":          "The most exports. The default is 20,000.",
		"namespace.quota.regex_mib":        "The most memory for compiled regular expressions, in MiB. The default is 256.",

		"intention.mode":    "`enforce` (the default) or `observe`. An observed intention decides nothing, and what it would change is counted.",
		"intention.observe": "A change that is only observed while the rest stays in force. It stands for `action`, `rules`, `ports` and `jwt` together.",

		"intention.jwt":       "The end user's token that every request needs.",
		"intention.rules.jwt": "A condition for the end user's token. A rule that denies also matches requests without a valid token.",

		"label":             "A name for some services. An intention with the source `label:NAME` covers them.",
		"label.name":        known["role.name"],
		"label.description": known["role.description"],
		"label.services":    "The services that have the label: `web` (in the namespace `default`), `ns/web` or `ns/*`.",

		"jwt_provider":            "An issuer of end users' tokens, which intentions can demand.",
		"jwt_provider.name":       known["role.name"],
		"jwt_provider.issuer":     "The exact claim `iss` of its tokens.",
		"jwt_provider.jwks_url":   "The `https://` URL from which the servers fetch its keys.",
		"jwt_provider.ca_pem":     "The root certificates of that URL. By default, those of the servers' system.",
		"jwt_provider.jwks":       "The public keys as a JSON Web Key Set, in place of `jwks_url`.",
		"jwt_provider.refresh":    "How often the keys are fetched. By default, `10s`.",
		"jwt_provider.key_grace":  "How long a key is still accepted after the URL has stopped listing it. By default, `5m`.",
		"jwt_provider.clock_skew": "By how much the times in a token may be off. By default, `1m`.",
		"jwt_provider.header":     "The header with the token. By default, `authorization`.",
	}
	for _, at := range []string{"intention.jwt.", "intention.rules.jwt."} {
		all[at+"provider"] = "The name of a `mesh_jwt_provider`."
		all[at+"audiences"] = "The claim `aud` must have one of them. `*` alone accepts any."
		all[at+"claims"] = "Conditions for claims. All must be true. In a list, one value that matches is enough."
		all[at+"claims.name"] = "The name of the claim, with dots for one inside another."
		all[at+"claims.present"] = "The claim must have a value."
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
			}
		}
	}
	return all
}

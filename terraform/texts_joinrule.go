package terraform

// joinRuleTexts is the part of texts for join rules.
func joinRuleTexts() map[string]string {
	return map[string]string{
		"join_rule": "Admits hosts by what they have already, such as the identity that their platform gives them. " +
			"They need no join token.",
		"join_rule.name":         "The name: 1 to 63 of `a-z`, `0-9` and `-`. Hosts set it as `rule` in `agent.hcl`.",
		"join_rule.jwt":          "A JSON Web Token is needed. Exactly one of `jwt`, `x509`, `nomad`, `kubernetes`, `ecs`, `aws`, `gcp` and `azure` must be set.",
		"join_rule.jwt.issuer":   "The claim `iss`. By default, it isn't checked.",
		"join_rule.jwt.audience": "What must be in the claim `aud`, such as `mesh`.",
		"join_rule.jwt.jwks_url": "The HTTPS URL of the issuer's keys.",
		"join_rule.jwt.ca_pem":   "The CA of this URL as PEM. By default, the CAs of the server's system.",
		"join_rule.jwt.jwks":     "The issuer's keys as a JSON Web Key Set, instead of `jwks_url`.",
		"join_rule.x509":         "A certificate of another CA is needed, with its key.",
		"join_rule.x509.ca_pem":  "The roots of this CA as PEM.",
		"join_rule.match":        "Claims and the values that they must have. One `*` stands for any text. Required with `jwt`, `nomad`, `kubernetes` and `ecs`.",
		"join_rule.node":         "The name that the host gets. `{claim}` stands for the value of a claim.",
		"join_rule.services":     "The services that the host may run, as in `mesh_node`, also with `{claim}`. By default, none.",
		"join_rule.replace":      "Lets a host take over the name of an existing node.",
		"join_rule.namespace":    "The namespace of all `services`, also with `{claim}`. `*` then means all services in it.",

		"join_rule.nomad":           "The workload identity of a running Nomad allocation is needed.",
		"join_rule.nomad.cluster":   "The name of an entry of `nomad` in `server.hcl`.",
		"join_rule.nomad.audience":  "The `aud` of the task's `identity` block, such as `mesh`.",
		"join_rule.nomad.issuer":    "Nomad's `oidc_issuer`. By default, it isn't checked.",
		"join_rule.nomad.keep_node": "Keeps the node when the allocation ends. By default, it is deleted, and `node` must contain `{nomad_allocation_id}`.",

		"join_rule.kubernetes":          "The projected token of a running pod is needed. `match` must have `namespace`, and `node` must contain `{pod_uid}`.",
		"join_rule.kubernetes.cluster":  "The name of an entry of `kubernetes` in `server.hcl`.",
		"join_rule.kubernetes.audience": "The `audience` of the pod's `serviceAccountToken`, such as `mesh`.",
		"join_rule.kubernetes.issuer":   "The cluster's `--service-account-issuer`. By default, it isn't checked.",

		"join_rule.ecs":          "The signature of an ECS task's role is needed. `match` must have `role`, and `node` must contain `{task_id}`.",
		"join_rule.ecs.accounts": "The IDs of the accounts whose tasks may join.",

		"join_rule.aws":          "The identity document of an EC2 instance is needed.",
		"join_rule.aws.accounts": "The IDs of the accounts whose instances may join.",
		"join_rule.aws.ca_pem":   "The RSA-2048 certificates that AWS publishes for your regions, as PEM.",
		"join_rule.aws.max_age":  "For how long after its start an instance may join, such as `15m`. By default, always.",

		"join_rule.gcp":          "The identity token of a Compute Engine instance is needed.",
		"join_rule.gcp.projects": "The IDs of the projects whose instances may join.",
		"join_rule.gcp.jwks_url": "The HTTPS URL of a mirror of Google's keys. By default, the servers ask Google.",
		"join_rule.gcp.ca_pem":   "The CA of this URL as PEM. By default, the CAs of the server's system.",
		"join_rule.gcp.jwks":     "Google's keys as a JSON Web Key Set, instead of `jwks_url`.",

		"join_rule.azure":               "The attested document of an Azure virtual machine is needed.",
		"join_rule.azure.subscriptions": "The IDs of the subscriptions whose machines may join.",
		"join_rule.azure.ca_pem":        "The intermediate CAs that certify Azure's metadata service, as PEM.",
	}
}

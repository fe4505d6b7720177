package catalog

import (
	"cmp"
	"fmt"
	"regexp"
	"strings"
)

// A NomadProof attests a node with the workload identity of a running Nomad allocation.
type NomadProof struct {
	// Cluster names a nomad entry in the server configuration. The address and token are stored there, out of
	// reach of users who can read or write join rules. In a rule with Login, it can be empty, which means the Nomad agent
	// at 127.0.0.1:4646 on each server's host.
	Cluster string `json:"cluster"`
	// Audience is the value that the aud claim must contain.
	Audience string `json:"audience"`
	// Issuer is the required iss claim. If it is empty, the claim is not checked.
	Issuer string `json:"issuer,omitempty"`
	// KeepNode lets the node outlive the allocation, for an agent that serves a whole Nomad client. Otherwise
	// the node is drained and deleted with the allocation.
	KeepNode bool `json:"keep_node,omitzero"`
}

// A KubernetesProof attests a node with the projected service account token of a running pod.
type KubernetesProof struct {
	// Cluster names a kubernetes entry in the server configuration.
	Cluster string `json:"cluster"`
	// Audience is the value that the aud claim must contain.
	Audience string `json:"audience"`
	// Issuer is the required iss claim. If it is empty, the claim is not checked.
	Issuer string `json:"issuer,omitempty"`
}

// An ECSProof attests an ECS task with a request signed by the task's IAM role.
type ECSProof struct {
	// Accounts are the IDs of the accounts whose roles may join.
	Accounts []string `json:"accounts"`
}

// An AWSProof attests a node with its EC2 instance identity document.
type AWSProof struct {
	// Accounts are the IDs of the accounts whose instances may join.
	Accounts []string `json:"accounts"`
	// CAPEM contains the RSA-2048 certificates that AWS publishes, one for each region in use.
	CAPEM string `json:"ca_pem"`
	// MaxAge is how long after it starts an instance can join. Zero means no limit.
	MaxAge Duration `json:"max_age,omitzero"`
}

// A GCPProof attests a node with its Compute Engine instance identity token.
type GCPProof struct {
	// Projects are the IDs of the projects whose instances may join.
	Projects []string `json:"projects"`
	// JWKSURL, CAPEM and JWKS have the same meaning as in JWTProof. By default, the keys are fetched from
	// Google.
	JWKSURL string `json:"jwks_url,omitempty"`
	CAPEM   string `json:"ca_pem,omitempty"`
	JWKS    string `json:"jwks,omitempty"`
}

// JWT returns the requirements for a Google token with the given audience.
func (g GCPProof) JWT(audience string) JWTProof {
	j := JWTProof{Issuer: "https://accounts.google.com", Audience: audience, JWKSURL: g.JWKSURL, CAPEM: g.CAPEM, JWKS: g.JWKS}
	if j.JWKS == "" {
		j.JWKSURL = cmp.Or(j.JWKSURL, "https://www.googleapis.com/oauth2/v3/certs")
	}
	return j
}

// An AzureProof attests an Azure virtual machine with its attested data document.
type AzureProof struct {
	// Subscriptions are the IDs of the subscriptions whose machines may join.
	Subscriptions []string `json:"subscriptions"`
	// CAPEM contains the root CAs of Azure's metadata service. The servers download any intermediate CAs that it
	// doesn't contain.
	CAPEM string `json:"ca_pem"`
}

// maxOwners bounds the accounts, projects or subscriptions of a rule.
const maxOwners = 256

// proofs counts the rule's attestation methods.
func (r JoinRule) proofs() int {
	proofs := 0
	for _, set := range []bool{r.JWT != nil, r.X509 != nil, r.Nomad != nil, r.AWS != nil, r.GCP != nil, r.Azure != nil, r.Kubernetes != nil, r.ECS != nil} {
		if set {
			proofs++
		}
	}
	return proofs
}

// validateProof validates the rule's attestation method.
func (r JoinRule) validateProof(p *Problems) {
	switch {
	case r.proofs() != 1:
		p.Add("", "specify exactly one attestation method: jwt, x509, nomad, kubernetes, ecs, aws, gcp or azure")
		return
	case r.JWT != nil:
		p.Under("jwt", r.JWT.validate())
	case r.X509 != nil:
		p.Under("x509.ca_pem", checkPEM(r.X509.CAPEM))
	case r.Nomad != nil:
		p.label("nomad.cluster", r.Nomad.Cluster)
		if r.Nomad.Audience == "" {
			p.Add("nomad.audience", "missing: specify the aud value from the task's identity block, such as \"mesh\"")
		}
		if !r.Nomad.KeepNode && !strings.Contains(r.Node, "{nomad_allocation_id}") {
			p.Add("node", "node %q would be deleted when the allocation ends: include {nomad_allocation_id} in the name, or set nomad.keep_node", r.Node)
		}
	case r.Kubernetes != nil:
		p.label("kubernetes.cluster", r.Kubernetes.Cluster)
		if r.Kubernetes.Audience == "" {
			p.Add("kubernetes.audience", "missing: specify the audience of the pod's serviceAccountToken, such as \"mesh\"")
		}
		r.validateEphemeral(p, "pod", "pod_uid", "namespace")
	case r.ECS != nil:
		p.owners("ecs.accounts", r.ECS.Accounts, `[0-9]{12}`, "a 12-digit account ID")
		r.validateEphemeral(p, "task", "task_id", "role")
	case r.AWS != nil:
		p.owners("aws.accounts", r.AWS.Accounts, `[0-9]{12}`, "a 12-digit account ID")
		p.Under("aws.ca_pem", checkPEM(r.AWS.CAPEM))
		if r.AWS.MaxAge < 0 {
			p.Add("aws.max_age", "%s is negative", r.AWS.MaxAge)
		}
	case r.GCP != nil:
		p.owners("gcp.projects", r.GCP.Projects, `[a-z][a-z0-9.:-]*`, "a project ID (not a project name or number)")
		p.Under("gcp", r.GCP.JWT("any").validate())
	default:
		p.owners("azure.subscriptions", r.Azure.Subscriptions, `[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}`, "a lowercase subscription ID")
		p.Under("azure.ca_pem", checkPEM(r.Azure.CAPEM))
	}
	if (r.JWT != nil || r.Nomad != nil) && len(r.Match) == 0 {
		p.Add("match", "missing: specify the claims that identify your hosts; otherwise anyone with a token from this issuer can join")
	}
}

// validateEphemeral validates a rule whose nodes are deleted with their pod or task. id is the claim that identifies the pod or task,
// and scope is the claim that must be matched to keep unauthorized ones out.
func (r JoinRule) validateEphemeral(p *Problems, what, id, scope string) {
	if !strings.Contains(r.Node, "{"+id+"}") {
		p.Add("node", "node %q would be deleted when the %s ends: use a unique name, such as \"%s-{%s}\"", r.Node, what, what, id)
	}
	if r.Match[scope] == "" {
		p.Add("match."+scope, "missing: without it, a %s with any %s could join", what, scope)
	}
}

// owners validates the list that distinguishes the operator's machines from other cloud customers' machines, whose documents
// have the same signer.
func (p *Problems) owners(path string, list []string, form, what string) {
	if len(list) == 0 {
		p.Add(path, "missing: specify %s", what)
	}
	p.atMost(maxOwners, path, len(list), "IDs")
	valid := regexp.MustCompile("^" + form + "$")
	for i, id := range list {
		if !valid.MatchString(id) {
			p.Add(fmt.Sprintf("%s[%d]", path, i), "invalid ID %q: expected %s", id, what)
		}
	}
}

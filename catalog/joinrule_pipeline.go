package catalog

import (
	"cmp"
	"fmt"
	"net/url"
	"slices"
	"strings"
)

// childPipeline is the pipeline_source of every GitLab child pipeline.
const childPipeline = "parent_pipeline"

// A ciSystem describes the identity tokens of a CI system.
type ciSystem struct {
	// hosts matches the hostnames of the hosted service's issuers.
	hosts []string
	// repositoryID is the claim with the repository's permanent ID. A name can pass to another customer.
	repositoryID string
	// ref is the claim with the full Git ref. GitLab's "ref" is the same for a branch and a tag of one name.
	ref string
	// trigger is the claim that says what started the job.
	trigger string
	// trustedTriggers need access to the repository. Others, such as pull_request_target and workflow_run, can
	// carry the default branch's ref in a job that a fork started.
	trustedTriggers []string
}

// ciSystems returns GitHub Actions and GitLab. Another issuer must use the claims of one of them.
func ciSystems() (github, gitlab ciSystem) {
	github = ciSystem{
		hosts:           []string{"token.actions.githubusercontent.com", "token.actions.*.ghe.com"},
		repositoryID:    "repository_id",
		ref:             "ref",
		trigger:         "event_name",
		trustedTriggers: []string{"push", "release", "schedule", "workflow_dispatch"},
	}
	gitlab = ciSystem{
		hosts:           []string{"gitlab.com"},
		repositoryID:    "project_id",
		ref:             "ref_path",
		trigger:         "pipeline_source",
		trustedTriggers: []string{"api", "pipeline", "push", "schedule", "trigger", "web"},
	}

	return github, gitlab
}

// serves reports whether an issuer is the system's hosted service.
func (s ciSystem) serves(issuer string) bool {
	u, err := url.Parse(issuer)
	if err != nil {
		return false
	}

	return slices.ContainsFunc(s.hosts, func(host string) bool { return like(host, strings.ToLower(u.Hostname())) })
}

// ForPipelines reports whether the rule issues API tokens to CI pipelines.
func (r JoinRule) ForPipelines() bool { return r.Login != nil && r.JWT != nil }

// validatePipeline rejects a rule that another repository, or an unintended ref, could satisfy.
func (r JoinRule) validatePipeline(p *Problems) {
	p.Under("jwt", r.JWT.validate())
	if r.JWT.Issuer == "" {
		p.Add("jwt.issuer", "missing: specify the iss claim of the CI system's tokens, such as \"https://gitlab.com\"")
	}

	system, gitlab := ciSystems()
	if gitlab.serves(r.JWT.Issuer) || !system.serves(r.JWT.Issuer) && r.Match[gitlab.repositoryID] != "" {
		system = gitlab
	}

	r.validateRepository(p, system)

	if r.Match[system.ref] == "" && r.Match["environment"] == "" {
		p.Add("match."+system.ref, "missing: specify a ref such as \"refs/heads/main\", or match.environment; "+
			"to allow any ref, specify \"refs/*\"")
	}

	if len(r.Login.Namespaces) > 0 {
		p.Add("login.namespaces", "applies only to Nomad workloads: use login.policies instead")
	}

	if len(r.Login.Policies) == 0 {
		p.Add("login.policies", "missing: specify the access policies that the pipeline gets")
	}

	p.atMost(maxRolePolicies, "login.policies", len(r.Login.Policies), "policies")
	for i, name := range r.Login.Policies {
		field := fmt.Sprintf("login.policies[%d]", i)
		p.label(field, name)
		if slices.Contains(r.Login.Policies[:i], name) {
			p.Add(field, "%q is listed twice: remove one", name)
		}
	}
}

// validateRepository requires an exact repository. Whether a self-hosted issuer has IDs shows only in its tokens,
// so AdmitPipeline checks that.
func (r JoinRule) validateRepository(p *Problems, system ciSystem) {
	const risk = "the issuer's other customers could log in"

	claim := system.repositoryID
	hosted := system.serves(r.JWT.Issuer)
	if !hosted && r.Match[claim] == "" {
		claim = "repository"
	}

	switch value := r.Match[claim]; {
	case value == "" && hosted:
		p.Add("match."+claim, "missing: without the repository's numeric ID, %s", risk)
	case value == "":
		p.Add("match", "names no repository, so %s: specify repository_id (GitHub) or project_id (GitLab), "+
			"or repository if the issuer has no IDs", risk)
	case strings.Contains(value, "*"):
		p.Add("match."+claim, "%q has a wildcard, so %s: specify exactly one repository", value, risk)
	case hosted && strings.Trim(value, "0123456789") != "":
		p.Add("match."+claim, "%q is not an ID: specify the repository's numeric ID", value)
	}
}

// AdmitPipeline returns an error unless a job with these verified claims may log in through the rule.
func (r JoinRule) AdmitPipeline(claims Claims) error {
	if _, err := r.matched(claims); err != nil {
		return err
	}

	github, gitlab := ciSystems()
	matchesID := r.Match[github.repositoryID] != "" || r.Match[gitlab.repositoryID] != ""

	for _, system := range []ciSystem{github, gitlab} {
		if id := claims[system.repositoryID]; len(id) > 0 && !matchesID {
			return fmt.Errorf("the rule matches only the repository's name, which can pass to another owner: "+
				"add match.%s, which is %s in this token", system.repositoryID, shown(id))
		}

		for _, trigger := range claims[system.trigger] {
			if trigger == childPipeline {
				if err := r.admitChild(claims); err != nil {
					return err
				}
			}

			if r.Match[system.trigger] == "" && !slices.Contains(system.trustedTriggers, trigger) {
				return fmt.Errorf("claim %s is %q, so the job might run code from a pull request or a fork: "+
					"to allow it, use a separate rule with match.%[1]s", system.trigger, trigger)
			}
		}
	}

	return nil
}

// admitChild returns an error unless the rule admits a GitLab child pipeline. Its token doesn't say what started the
// parent, so only ref_protected distinguishes a push from a merge request whose branch has the same name.
func (r JoinRule) admitChild(claims Claims) error {
	const unknown = "the job is in a child pipeline, which a merge request might have started"

	protected := slices.Contains(claims["ref_protected"], "true")

	switch source := r.Match["pipeline_source"]; {
	case source == "":
		return fmt.Errorf("%s: to allow it on a protected ref, use a separate rule with match.pipeline_source = %q",
			unknown, childPipeline)
	case source == childPipeline && r.Match["ref_protected"] == "" && !protected:
		return fmt.Errorf("%s, and its ref isn't protected: protect the ref, or use a separate, read-only rule "+
			"with match.ref_protected = \"false\"", unknown)
	}

	return nil
}

// PipelineName describes the job that verified claims belong to, such as "acme/shop refs/heads/main run 42".
func PipelineName(claims Claims) string {
	claim := func(name string) string { return strings.Join(claims[name], ",") }

	name := fmt.Sprintf("%.80s %.60s",
		cmp.Or(claim("repository"), claim("project_path"), claim("sub")), cmp.Or(claim("ref_path"), claim("ref")))
	if run := cmp.Or(claim("run_id"), claim("pipeline_id")); run != "" {
		name += fmt.Sprintf(" run %.20s", run)
	}

	if CheckDescription(name) != nil { // keep the job identifiable, whatever its branch is called
		return fmt.Sprintf("%.200s", fmt.Sprintf("%+q", name))
	}

	return strings.TrimSpace(name)
}

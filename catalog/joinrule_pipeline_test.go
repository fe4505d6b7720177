package catalog_test

import (
	"strings"
	"testing"

	"github.com/meshd/meshd/catalog"
)

const (
	githubIssuer = "https://token.actions.githubusercontent.com"
	gitlabIssuer = "https://gitlab.com"
	ownIssuer    = "https://ci.example.com"
)

// pipelineRule returns a rule whose match is given as "claim=value claim=value".
func pipelineRule(issuer, match string) catalog.JoinRule {
	rule := catalog.JoinRule{
		Name:  "deploy",
		JWT:   &catalog.JWTProof{Issuer: issuer, Audience: "mesh", JWKSURL: ownIssuer + "/keys"},
		Match: map[string]string{},
		Login: &catalog.WorkloadLogin{Policies: []string{"deployer"}},
	}
	for claim, values := range parseClaims(match) {
		rule.Match[claim] = values[0]
	}

	return rule
}

func parseClaims(text string) catalog.Claims {
	claims := catalog.Claims{}
	for pair := range strings.FieldsSeq(text) {
		claim, value, _ := strings.Cut(pair, "=")
		claims[claim] = []string{value}
	}

	return claims
}

// failsWith reports whether err contains text, or is nil if text is empty.
func failsWith(err error, text string) bool {
	if err == nil || text == "" {
		return err == nil && text == ""
	}

	return strings.Contains(err.Error(), text)
}

func TestPipelineRuleNamesRepositoryAndRef(t *testing.T) {
	t.Parallel()

	for _, row := range []struct{ issuer, match, want string }{
		{githubIssuer, "repository_id=74 ref=refs/heads/main", ""},
		{githubIssuer, "repository_id=74 environment=production", ""},
		{githubIssuer, "repository_id=74 ref=refs/*", ""},
		{gitlabIssuer, "project_id=20 ref_path=refs/tags/v*", ""},
		{ownIssuer, "project_id=20 ref_path=refs/heads/main", ""},
		{ownIssuer, "repository=acme/shop ref=refs/heads/main", ""},

		{"", "repository_id=74 ref=refs/heads/main", "jwt.issuer"},
		{githubIssuer, "", "match.repository_id"},
		{githubIssuer, "repository=acme/shop ref=refs/heads/main", "match.repository_id"},
		{githubIssuer + "/acme", "repository=acme/shop ref=refs/heads/main", "match.repository_id"},
		{githubIssuer, "repository_id=7* ref=refs/heads/main", "wildcard"},
		{githubIssuer, "repository_id=acme/shop ref=refs/heads/main", "not an ID"},
		{githubIssuer, "repository_id=74", "refs/*"},
		{gitlabIssuer, "project_path=acme/shop ref_path=refs/heads/main", "match.project_id"},
		{gitlabIssuer, "project_id=20 ref=main", "match.ref_path"}, // a tag can have that name too
		{ownIssuer, "project_id=20 ref=main", "match.ref_path"},
		{ownIssuer, "environment=production", "names no repository"},
		{ownIssuer, "repository=acme* ref=refs/heads/main", "wildcard"},
	} {
		if err := pipelineRule(row.issuer, row.match).Validate(); !failsWith(err, row.want) {
			t.Errorf("%s with %s: got %v, want %q", row.issuer, row.match, err, row.want)
		}
	}
}

func TestAdmitPipeline(t *testing.T) {
	t.Parallel()

	const (
		github = "repository_id=74 ref=refs/heads/main"
		gitlab = "project_id=20 ref_path=refs/heads/main"
		byName = "repository=acme/shop ref=refs/heads/main"
		child  = gitlab + " pipeline_source=parent_pipeline"
	)

	for _, row := range []struct{ match, claims, want string }{
		{github, github + " event_name=push", ""},
		{github, github + " event_name=pull_request_target", "match.event_name"},
		{github, github + " event_name=workflow_run", "match.event_name"},
		{github, github + " event_name=issue_comment", "match.event_name"},
		{"repository_id=74 ref=refs/*", "repository_id=74 ref=refs/pull/1/merge event_name=pull_request", "fork"},
		{github + " event_name=workflow_run", github + " event_name=workflow_run", ""},
		{github + " event_name=pull_request", github + " event_name=pull_request_target", "claim event_name"},
		{gitlab, gitlab + " pipeline_source=push", ""},
		{gitlab, gitlab + " pipeline_source=merge_request_event", "match.pipeline_source"},
		{gitlab, child + " ref_protected=true", "match.pipeline_source"},
		{child, child + " ref_protected=true", ""},
		{child, child + " ref_protected=false", "isn't protected"},
		{child, child, "isn't protected"},
		{child + " ref_protected=false", child + " ref_protected=false", ""},
		{gitlab + " pipeline_source=*", child + " ref_protected=false", ""},
		{gitlab, "project_id=21 job_project_id=20 ref_path=refs/heads/main", "claim project_id"},
		{gitlab, "project_id=20 ref=main ref_path=refs/tags/main", "claim ref_path"},
		{byName, byName, ""},
		{byName, byName + " repository_id=74", "add match.repository_id"},
	} {
		if err := pipelineRule(ownIssuer, row.match).AdmitPipeline(parseClaims(row.claims)); !failsWith(err, row.want) {
			t.Errorf("rule %s, token %s: got %v, want %q", row.match, row.claims, err, row.want)
		}
	}
}

func TestPipelineName(t *testing.T) {
	t.Parallel()

	for claims, want := range map[string]string{
		"repository=acme/shop ref=refs/heads/main run_id=7":                      "acme/shop refs/heads/main run 7",
		"project_path=acme/shop ref=main ref_path=refs/heads/main pipeline_id=7": "acme/shop refs/heads/main run 7",
		"repository=acme/shop ref=a\x1bb":                                        `"acme/shop a\x1bb"`,
	} {
		if got := catalog.PipelineName(parseClaims(claims)); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

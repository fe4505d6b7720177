package server_test

import (
	"bytes"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/attest/attesttest"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/tests/testutil/check"
)

// pipelines is a server with a stand-in for GitHub's issuer.
type pipelines struct {
	*admissions

	issuer attesttest.Signer
}

func newPipelines(t *testing.T) pipelines {
	t.Helper()

	return pipelines{admissions: newAdmissions(t), issuer: attesttest.SharedSigner("github")}
}

func (p pipelines) rule(name, policy string) catalog.JoinRule {
	return catalog.JoinRule{
		Name:  name,
		JWT:   &catalog.JWTProof{Issuer: attesttest.GitHubIssuer, Audience: "mesh", JWKS: p.issuer.JWKS()},
		Match: map[string]string{"repository_id": "74", "ref": "refs/heads/main"},
		Login: &catalog.WorkloadLogin{Policies: []string{policy}},
	}
}

// job logs in through the rule "deploy".
func (p pipelines) job() client.NewToken {
	p.t.Helper()

	made, err := p.logIn("deploy", p.issuer.JWT(attesttest.GitHubClaims(time.Now())))
	p.ok(err)

	return made
}

// admin sends a request that must succeed through the admin socket.
func (p pipelines) admin(method, path, body string, out any) {
	p.t.Helper()

	if status := call(p.t, p.local(), method, "http://x/v1/"+path, "", body, out); status > http.StatusCreated {
		p.t.Fatalf("%s %s: status %d", method, path, status)
	}
}

func (p pipelines) putAs(secret string, rule catalog.JoinRule) error {
	resource := client.Resource{Kind: client.KindJoinRule, Spec: check.Must(json.Marshal(rule))}
	_, err := p.as(secret).Apply(p.t.Context(), client.ApplyRequest{Resources: []client.Resource{resource}})

	return err
}

func (p pipelines) wantError(err error, text string) {
	p.t.Helper()

	if err == nil || !strings.Contains(err.Error(), text) {
		p.t.Errorf("got %v, want an error with %q", err, text)
	}
}

func TestPipelineLoginRejections(t *testing.T) {
	t.Parallel()
	p := newPipelines(t)
	p.put(p.rule("deploy", "admin"))

	good := attesttest.GitHubClaims(time.Now())
	for want, jwt := range map[string]string{
		"claim repository_id": p.issuer.JWT(good.With("repository_id", "75")),
		"claim ref":           p.issuer.JWT(good.With("ref", "refs/heads/topic")),
		"audience":            p.issuer.JWT(good.With("aud", "https://github.com/acme")),
		"issuer is":           p.issuer.JWT(good.With("iss", "https://gitlab.com")),
		"expired":             p.issuer.JWT(good.With("exp", time.Now().Add(-2*time.Minute).Unix())),
		"never expires":       p.issuer.JWT(good.With("exp", nil)),
		"fork":                p.issuer.JWT(good.With("event_name", "pull_request_target")),
		"signature":           attesttest.NewSigner(p.issuer.KeyID, nil).JWT(good),
	} {
		_, err := p.logIn("deploy", jwt)
		p.wantError(err, want)
	}

	p.audited("the rejected pipeline", func(r client.AuditRecord) bool {
		return r.Outcome == client.AuditDenied && strings.Contains(r.Detail, "acme/shop refs/heads/topic run 1238")
	})
}

// GitLab can list up to 200 groups in a token.
func TestPipelineLoginWithLargeToken(t *testing.T) {
	t.Parallel()
	p := newPipelines(t)
	p.put(p.rule("deploy", "admin"))

	logIn := func(pathLength int) error {
		groups := slices.Repeat([]string{strings.Repeat("g", pathLength)}, 200)
		_, err := p.logIn("deploy", p.issuer.JWT(attesttest.GitHubClaims(time.Now()).With("groups_direct", groups)))

		return err
	}

	p.ok(logIn(100))
	p.wantError(logIn(200), "the identity token exceeds 32 KiB")
}

func TestPipelineCannotExtendItsAccess(t *testing.T) {
	t.Parallel()
	p, ctx := newPipelines(t), t.Context()
	p.put(p.rule("deploy", "admin"))

	login := p.job()
	job := p.as(login.Secret)
	if lifetime := login.Token.Expires.Sub(login.Token.Created); lifetime != time.Hour {
		t.Errorf("the login lasts %s", lifetime)
	}

	admin := []string{"admin"}
	_, err := job.CreateToken(ctx, client.TokenRequest{Policies: admin, TTL: catalog.Duration(2 * time.Hour)})
	p.wantError(err, "outlives")
	_, err = job.CreateToken(ctx, client.TokenRequest{Policies: admin})
	p.wantError(err, "set a TTL")
	_, err = job.RotateToken(ctx, login.Token.Accessor, client.RotateRequest{})
	p.wantError(err, "pipeline's login")

	var short client.NewToken
	p.admin(http.MethodPost, "tokens", `{"policies":["admin"],"ttl":"10m"}`, &short)
	rotated := check.Must(job.RotateToken(ctx, short.Token.Accessor, client.RotateRequest{}))
	child := check.Must(job.CreateToken(ctx, client.TokenRequest{Policies: admin, TTL: catalog.Duration(time.Hour / 2)}))
	grandchild := check.Must(p.as(child.Secret).CreateToken(ctx, client.TokenRequest{Policies: admin}))

	for _, token := range []client.NewToken{login, rotated, child, grandchild} {
		p.wantError(p.putAs(token.Secret, p.rule("another", "admin")), "keep its access")
		p.wantError(p.putAs(token.Secret, p.rule("deploy", "read-only")), "keep its access")
		p.ok(p.putAs(token.Secret, p.rule("deploy", "admin"))) // unchanged
	}

	p.audited("the pipeline's write", func(r client.AuditRecord) bool {
		return r.Who == "pipeline:deploy" && r.Title == "acme/shop refs/heads/main run 1238" && r.Route == "/v1/tokens"
	})
}

func TestPipelineRuleRequiresItsPermissions(t *testing.T) {
	t.Parallel()
	p := newPipelines(t)

	for kinds, want := range map[string]string{
		`"join_rule"`:         "issues API tokens",
		`"join_rule","token"`: "cannot grant",
	} {
		policy := `{"name":"team","rules":[{"kinds":[` + kinds + `],"name":"*","verbs":["write"]}]}`
		p.admin(http.MethodPut, "policies/team", policy, nil)

		var team client.NewToken
		p.admin(http.MethodPost, "tokens", `{"policies":["team"]}`, &team)
		p.wantError(p.putAs(team.Secret, p.rule("deploy", "admin")), want)
	}
}

func TestPipelineLoginEndsWithItsRule(t *testing.T) {
	t.Parallel()
	p := newPipelines(t)
	p.admin(http.MethodPut, "policies/team", `{"name":"team","rules":[]}`, nil)
	p.put(p.rule("deploy", "admin"))

	beforeChange := p.as(p.job().Secret)
	p.put(p.rule("deploy", "team"))

	current, loggedOut := p.as(p.job().Secret), p.as(p.job().Secret)
	check.Must(loggedOut.Logout(t.Context()))

	if p.valid(beforeChange) || p.valid(loggedOut) || !p.valid(current) {
		t.Error("only the login through the current rule should be valid")
	}

	p.admin(http.MethodDelete, "join_rules/deploy", "", nil)
	p.admin(http.MethodDelete, "policies/team", "", nil)

	if p.valid(current) {
		t.Error("a login outlived its rule")
	}

	var listed client.Tokens
	p.admin(http.MethodGet, "tokens", "", &listed)

	for _, token := range listed.Tokens {
		if token.Pipeline != "" && !token.Expired {
			t.Errorf("a revoked login is listed as valid: %+v", token)
		}
	}
}

func TestRevokedPipelineLoginStaysRevoked(t *testing.T) {
	t.Parallel()
	p := newPipelines(t)
	rule := p.rule("deploy", "admin")
	p.put(rule)

	for name, revokeAndUndo := range map[string]func(){
		"recreating the rule": func() {
			p.admin(http.MethodDelete, "join_rules/deploy", "", nil)
			p.put(rule)
		},
		"reverting a change": func() {
			p.put(p.rule("deploy", "read-only"))
			p.put(rule)
		},
		"restoring a snapshot": func() {
			var snapshot bytes.Buffer
			operator := p.as(p.job().Secret)
			check.Must(operator.SaveSnapshot(t.Context(), &snapshot))
			p.admin(http.MethodDelete, "join_rules/deploy", "", nil)
			p.admin(http.MethodPut, "snapshot", snapshot.String(), nil)
		},
	} {
		job := p.as(p.job().Secret)
		p.put(rule)

		if !p.valid(job) {
			t.Errorf("before %s, applying the unchanged rule revoked the login", name)
		}

		revokeAndUndo()

		if p.valid(job) {
			t.Errorf("%s revived a revoked login", name)
		}
	}
}

func TestJoinTokenReportsItsRevokedPipeline(t *testing.T) {
	t.Parallel()
	p := newPipelines(t)
	p.put(p.rule("deploy", "admin"))

	check.Must(p.as(p.job().Secret).JoinToken(t.Context(), client.JoinTokenRequest{Node: "web-1"}))
	p.admin(http.MethodDelete, "join_rules/deploy", "", nil)

	var listed client.JoinTokens
	p.admin(http.MethodGet, "join-tokens?node=web-1", "", &listed)

	if len(listed.Tokens) != 1 || listed.Tokens[0].CreatorState != client.JoinTokenCreatorInactive {
		t.Errorf("got %+v, want one join token with an inactive creator", listed.Tokens)
	}
}

func TestPipelineLoginSurvivesALargeApply(t *testing.T) {
	t.Parallel()
	p := newPipelines(t)
	p.put(p.rule("deploy", "admin"))

	var resources []client.Resource
	for i := range 2 * store.MaxKeys { // too many for one transaction, so the state gets a new generation
		spec := fmt.Appendf(nil, `{"name":"team-%d"}`, i)
		resources = append(resources, client.Resource{Kind: client.KindNamespace, Spec: spec})
	}

	job := p.as(p.job().Secret)
	check.Must(job.Apply(t.Context(), client.ApplyRequest{Resources: resources}))

	if !p.valid(job) {
		t.Error("the apply revoked the login")
	}
}

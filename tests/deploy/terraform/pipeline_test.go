//go:build integration

package terraform_test

import (
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/server/attest/attesttest"
	"github.com/meshd/meshd/tests/fault/cluster"
)

const pipelineRule = `resource "mesh_join_rule" "deploy" {
  name  = "deploy"
  jwt   = { issuer = %q, audience = "mesh", jwks = %q }
  match = { repository_id = "74", ref = "refs/heads/main" }
  login = { policies = ["admin"] }
}
`

const pipelineResources = `resource "mesh_namespace" "shop" { name = "shop" }

resource "mesh_token" "smoke" {
  policies          = ["read-only"]
  secret_wo         = "a-secret-only-for-the-smoke-test-%[2]d"
  secret_wo_version = %[2]d
  ttl               = %[1]s
}
`

// shell runs a command line in the workspace, as a step of a CI job would.
func (w *workspace) shell(line string, env ...string) (string, error) {
	bin := filepath.Dir(cluster.Program("meshctl"))
	cmd := exec.CommandContext(w.t.Context(), "sh", "-c", fmt.Sprintf("PATH=%q:$PATH; %s", bin, line))
	cmd.Dir = w.dir
	cmd.Env = append(env, w.env...)
	out, err := cmd.CombinedOutput()

	return string(out), err
}

// planFails requires a plan to fail with a message, however Terraform wraps it.
func (w *workspace) planFails(want string) {
	w.t.Helper()

	out, code := w.try("plan")
	if code != 1 || !strings.Contains(strings.Join(strings.Fields(out), " "), want) {
		w.t.Errorf("the plan should fail with %q, but exited with %d:\n%s", want, code, out)
	}
}

// TestPipelineLogin runs a CI job that has no stored secret. A local issuer stands in for GitHub Actions.
func TestPipelineLogin(t *testing.T) {
	servers := cluster.New(t, cluster.Plan{Servers: 1})
	issuer := attesttest.NewSigner("github", nil)

	operator := newWorkspace(t, servers)
	operator.write("main.tf", fmt.Sprintf(pipelineRule, attesttest.GitHubIssuer, issuer.JWKS()))
	operator.must("apply", "-auto-approve")
	operator.unchanged("after creating the rule")

	job := newWorkspace(t, servers)
	job.env = append(job.env, "MESH_TOKEN=", "MESH_TOKEN_FILE="+filepath.Join(job.dir, "mesh.token"))
	logIn := func(claims attesttest.Claims) (string, error) {
		const step = `echo "$ID_TOKEN" | meshctl token login deploy > "$MESH_TOKEN_FILE"`
		return job.shell(step, "ID_TOKEN="+issuer.JWT(claims))
	}

	good := attesttest.GitHubClaims(time.Now())
	for want, claims := range map[string]attesttest.Claims{
		"claim repository_id": good.With("repository_id", "75"),
		"claim ref":           good.With("ref", "refs/heads/topic"),
		"audience":            good.With("aud", "another"),
		"expired":             good.With("exp", time.Now().Add(-time.Hour).Unix()),
	} {
		if out, err := logIn(claims); err == nil || !strings.Contains(out, want) {
			t.Errorf("the login should fail with %q, but got %v: %s", want, err, out)
		}
	}

	if out, err := logIn(good); err != nil {
		t.Fatalf("%v: %s", err, out)
	}

	for _, ttl := range []string{"null", `"2h"`} {
		job.write("main.tf", fmt.Sprintf(pipelineResources, ttl, 1))
		job.planFails("Set a ttl that ends before then")
	}

	job.write("main.tf", fmt.Sprintf(pipelineResources, `"10m"`, 1))
	job.must("apply", "-auto-approve")
	job.unchanged("after the pipeline's apply")

	out, err := operator.shell("meshctl audit list --kind namespace")
	if err != nil || !strings.Contains(out, "pipeline:deploy (acme/shop refs/heads/main run 1238)") {
		t.Errorf("the audit log doesn't name the pipeline: %v\n%s", err, out)
	}

	// The pipeline can keep a long-lived token in its state, but can't give it a new secret.
	if out, err := operator.shell("meshctl token update --ttl 30d " + job.ids()["mesh_token.smoke"]); err != nil {
		t.Fatalf("%v: %s", err, out)
	}

	job.unchanged("with a long-lived token")
	job.write("main.tf", fmt.Sprintf(pipelineResources, `"10m"`, 2))
	job.planFails("cannot rotate")
}

func TestAuditLogHasActorAndCommit(t *testing.T) {
	t.Parallel()

	s := newSite(t, cluster.Programs())
	s.env = append(s.env, "MESH_ACTOR=", "MESH_COMMIT=", "GITHUB_ACTOR=zoë", "GITHUB_SHA=4d1bf780")

	s.configure(parse(t, allow("web", "db")))
	s.must("apply", "-auto-approve")
	s.play(false, newTask("present", parse(t, allow("batch", "db"))))

	out := s.mesh.Meshctl("audit", "list", "--kind", "intention", "-o", "json")
	if claim := `"claimed":{"actor":"zoë","commit":"4d1bf780"}`; strings.Count(strings.Join(strings.Fields(out), ""), claim) != 2 {
		t.Errorf("the writes of Terraform and Ansible should both have %s:\n%s", claim, out)
	}
}

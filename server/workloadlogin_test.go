package server_test

import (
	"encoding/json"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server"
	"github.com/meshd/meshd/server/attest/attesttest"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
)

func loginRule() catalog.JoinRule {
	return catalog.JoinRule{
		Name: "nomad-workloads", Nomad: &catalog.NomadProof{Cluster: "prod", Audience: "consul.io"}, Match: map[string]string{"nomad_job_id": "web*"},
		Login: &catalog.WorkloadLogin{Namespaces: []string{"{nomad_namespace}", "shop"}},
	}
}

func taskIdentity(allocation string) attesttest.Claims {
	return attesttest.NomadClaims(allocation, time.Now()).With("aud", "consul.io")
}

func (a *admissions) logIn(rule, jwt string) (client.NewToken, error) {
	return client.LogInWorkload(a.t.Context(), client.Config{Address: a.Address(), Roots: a.roots(a.t)}, client.WorkloadLogin{Rule: rule, JWT: jwt})
}

func (a *admissions) as(secret string) *client.Client {
	return check.Must(client.New(client.Config{Address: a.Address(), Roots: a.roots(a.t), Token: ca.NewSecret([]byte(secret))}))
}

func (a *admissions) workload(claims attesttest.Claims) *client.Client {
	a.t.Helper()
	token, err := a.logIn("nomad-workloads", a.nomad.JWT(claims))
	a.ok(err)
	return a.as(token.Secret)
}

func (a *admissions) valid(c *client.Client) bool {
	_, err := c.Whoami(a.t.Context())
	return client.CodeOf(err) != client.CodeUnauthorized
}

func TestWorkloadLoginRights(t *testing.T) {
	t.Parallel()
	a := newAdmissions(t)
	a.put(loginRule())
	a.nomad.Set("a", "run", "pending")
	service, task := a.workload(taskIdentity("a").With("nomad_service", "Web_API")), a.workload(taskIdentity("a").With("exp", nil))
	for question, want := range map[client.CanRequest][2]bool{
		{Verb: "write", Kind: "service", Namespace: "default", Name: "web-api"}:   {true, false},
		{Verb: "write", Kind: "instance", Namespace: "shop", Name: "web-api"}:     {true, false},
		{Verb: "read", Kind: "instance", Namespace: "shop", Name: "web-api"}:      {true, true},
		{Verb: "write", Kind: "service", Namespace: "default", Name: "db"}:        {},
		{Verb: "write", Kind: "service", Namespace: "bank", Name: "web-api"}:      {},
		{Verb: "write", Kind: "intention", Namespace: "default", Name: "web-api"}: {},
		{Verb: "tap", Kind: "service", Namespace: "default", Name: "web-api"}:     {},
		{Verb: "read", Kind: "instance", Namespace: "default"}:                    {true, true},
		{Verb: "read", Kind: "instance", Namespace: "bank"}:                       {},
		{Verb: "read", Kind: "node"}:                                              {true, true},
		{Verb: "read", Kind: "token"}:                                             {},
	} {
		for i, c := range []*client.Client{service, task} {
			if got := check.Must(c.Can(t.Context(), question)); got.Allowed != want[i] {
				t.Errorf("%+v: %s", question, got.Text)
			}
		}
	}
	accessor := check.Must(service.Whoami(t.Context())).Token.Accessor
	if code := call(t, a.local(), http.MethodPost, "http://x/v1/tokens/"+accessor+"/rotate", "", "{}", nil); code != http.StatusConflict {
		t.Errorf("rotating a workload's token: status %d", code)
	}
}

func TestWorkloadLoginRefusals(t *testing.T) {
	t.Parallel()
	var dir string
	a := newAdmissions(t, func(c *server.Config) { dir = c.DataDir })
	a.put(loginRule())
	a.put(nomadRule())
	a.nomad.Set("a", "run", "running")
	a.nomad.Set("stopped", "stop", "complete")
	good := a.nomad.JWT(taskIdentity("a"))
	used := []string{good}
	for _, c := range []struct{ rule, jwt, want string }{
		{"nomad-workloads", a.nomad.JWT(taskIdentity("a").With("aud", "nomadproject.io")), "audience"},
		{"nomad-workloads", a.nomad.JWT(taskIdentity("a").With("exp", time.Now().Add(-time.Hour).Unix())), "expired"},
		{"nomad-workloads", a.nomad.JWT(taskIdentity("a").With("nomad_job_id", "db")), "claim nomad_job_id"},
		{"nomad-workloads", a.nomad.JWT(taskIdentity("stopped")), "is stopped"},
		{"nomad-workloads", a.nomad.JWT(taskIdentity("purged")), "no longer exists"},
		{"nomad-workloads", attesttest.NewSigner(a.nomad.KeyID, nil).JWT(taskIdentity("a")), "key"},
		{"nomad", good, "no join rule nomad that allows logins"},
		{"absent", good, "no join rule absent"},
		{good, good, "must be the name of a join rule"},
	} {
		used = append(used, c.jwt)
		if _, err := a.logIn(c.rule, c.jwt); err == nil || !strings.Contains(err.Error(), c.want) || strings.Contains(err.Error(), c.jwt) {
			t.Errorf("got %v, want %q", err, c.want)
		}
	}
	_, err := a.logIn("nomad-workloads", good)
	a.ok(err)
	a.audited("the login", func(r client.AuditRecord) bool { return r.Detail == "allocation a, join rule nomad-workloads" })
	a.ok(filepath.WalkDir(dir, func(path string, _ fs.DirEntry, _ error) error {
		data, _ := os.ReadFile(path) // directories and sockets have no content
		text := string(data)
		for _, jwt := range used {
			if strings.Contains(text, jwt[strings.LastIndexByte(jwt, '.'):]) {
				t.Errorf("%s contains a workload identity", path)
			}
		}
		return nil
	}))
}

func TestWorkloadTokenEndsWithAllocation(t *testing.T) {
	t.Parallel()
	a := newAdmissions(t)
	a.put(loginRule())
	tokens := map[string]*client.Client{}
	for _, id := range []string{"stopping", "disconnected", "complete", "lost", "purged", "leaves"} {
		a.nomad.Set(id, "run", "running")
		tokens[id] = a.workload(taskIdentity(id))
	}
	_, err := tokens["leaves"].Logout(t.Context())
	a.ok(err)
	a.nomad.Set("stopping", "stop", "running")
	a.nomad.Set("disconnected", "run", "unknown")
	a.nomad.Set("complete", "stop", "complete")
	a.nomad.Set("lost", "stop", "lost")
	a.nomad.Set("purged", "", "")
	check.Eventually(t, "the tokens of ended allocations are deleted", func() bool {
		return !a.valid(tokens["complete"]) && !a.valid(tokens["lost"]) && !a.valid(tokens["purged"])
	})
	if !a.valid(tokens["stopping"]) || !a.valid(tokens["disconnected"]) || a.valid(tokens["leaves"]) {
		t.Error("want the tokens of running allocations to be valid until they log out")
	}
	for range 4 {
		a.workload(taskIdentity("disconnected"))
	}
	if a.valid(tokens["disconnected"]) {
		t.Error("a fifth login did not replace the first")
	}
}

// TestLoginRuleNeedsItsRights checks that a team can't obtain more than it has by writing a rule and running a job.
func TestLoginRuleNeedsItsRights(t *testing.T) {
	t.Parallel()
	a := newAdmissions(t)
	call(t, a.local(), http.MethodPut, "http://x/v1/policies/team", "", `{"name": "team", "rules": [
		{"kinds": ["join_rule"], "name": "*", "verbs": ["write"]}, {"kinds": ["node"], "name": "*", "verbs": ["read"]},
		{"kinds": ["service", "instance"], "namespace": "default", "name": "*", "verbs": ["write"]}]}`, nil)
	var token client.NewToken
	call(t, a.local(), http.MethodPost, "http://x/v1/tokens", "", `{"policies": ["team"]}`, &token)
	for namespace, want := range map[string]client.Code{"default": "", "bank": client.CodePermission, "{nomad_namespace}": client.CodePermission} {
		rule := loginRule()
		rule.Login.Namespaces = []string{namespace}
		_, err := a.as(token.Secret).Put(t.Context(), client.Ref{Kind: client.KindJoinRule, Parts: []string{rule.Name}}, check.Must(json.Marshal(rule)), client.AnyRevision)
		if client.CodeOf(err) != want {
			t.Errorf("namespace %s: got %v, want %q", namespace, err, want)
		}
	}
}

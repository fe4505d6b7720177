//go:build integration

package terraform_test

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/fault/cluster"
	"github.com/meshd/meshd/tests/repo/docs"
)

// TestRules has what users of other providers complain of.
func TestRules(t *testing.T) {
	c := cluster.New(t, cluster.Plan{Servers: 1})
	api := c.Servers[0].API()
	allow := func(source, destination, more string) {
		t.Helper()
		spec := fmt.Appendf(nil, `{"source":%q,"destination":%q,"action":"allow"%s}`, source, destination, more)
		if _, err := api.Apply(t.Context(), client.ApplyRequest{Resources: []client.Resource{{Kind: client.KindIntention, Spec: spec}}}); err != nil {
			t.Fatal(err)
		}
	}

	t.Run("the address is known only after apply", func(t *testing.T) {
		w := newWorkspace(t, c)
		w.write("main.tf", fmt.Sprintf(`
resource "terraform_data" "server" { input = %q }
provider "mesh" { address = terraform_data.server.output }
resource "mesh_node" "late" { name = "late" }
`, c.Servers[0].Address))
		w.env = append(w.env, "MESH_ADDR=127.0.0.1:1") // no default may take its place
		w.must("plan")
		w.must("apply", "-auto-approve")
		w.must("apply", "-auto-approve", "-replace=terraform_data.server")
		w.unchanged("with a provider that was unknown")
	})

	t.Run("what exists is not overwritten unseen", func(t *testing.T) {
		allow("web", "taken", `,"reason":"OPS-1"`)
		allow("cron", "taken", "")
		w := newWorkspace(t, c)
		intention := func(more string) string {
			return fmt.Sprintf("resource \"mesh_intention\" \"x\" {\n  source = \"web\"\n  destination = \"taken\"\n  action = \"allow\"\n%s\n}\n", more)
		}
		w.write("main.tf", intention(""))
		if out, code := w.try("apply", "-auto-approve"); code != 1 || !strings.Contains(out, "terraform import ADDRESS 'web:taken'") {
			t.Errorf("exit %d\n%s", code, out)
		}
		w.write("main.tf", "resource \"mesh_intentions\" \"x\" {\n  destination = \"taken\"\n  intentions = { web = { action = \"allow\", reason = \"OPS-1\" } }\n}\n")
		if out, code := w.try("apply", "-auto-approve"); code != 1 || !strings.Contains(out, "cron → taken already exists") {
			t.Errorf("exit %d\n%s", code, out)
		}
		w.write("main.tf", intention("  reason = \"OPS-1\"\n  ports = [\"http\"]")) // nothing is lost
		w.must("apply", "-auto-approve")
		w.unchanged("after taking it over")
	})

	t.Run("a block gets another name", func(t *testing.T) {
		w := newWorkspace(t, c)
		blocks := func(label string) string {
			return strings.ReplaceAll(`
resource "mesh_node" "LABEL" {
  count = 8
  name  = "renamed-${count.index}"
}
resource "mesh_intention" "LABEL" {
  count       = 8
  source      = "web-${count.index}"
  destination = "renamed"
  action      = "allow"
}
resource "mesh_token" "LABEL" {
  count     = 4
  policies  = ["read-only"]
  secret_wo = "renamed-0123456789-0123456789-0123456789-${count.index}"
}
`, "LABEL", label)
		}
		w.write("main.tf", blocks("before")+"resource \"mesh_namespace\" \"default\" { name = \"default\" }\n") // in use, and never deleted
		w.must("apply", "-auto-approve")
		w.write("main.tf", blocks("after"))
		w.must("apply", "-auto-approve")
		w.unchanged("after the new name")
		w.write("main.tf", `
resource "mesh_intentions" "all" {
  destination = "renamed"
  intentions  = { for i in range(8) : "web-${i}" => { action = "allow" } }
}
`)
		w.must("apply", "-auto-approve")
		w.unchanged("after mesh_intention became mesh_intentions")
		w.write("main.tf", strings.ReplaceAll(blocks("back"), "-0123456789", "-9876543210")) // the old secrets were revoked with their tokens
		w.must("apply", "-auto-approve")
		w.unchanged("after mesh_intentions became mesh_intention")
	})

	t.Run("an imported service has an owner that isn't known yet", func(t *testing.T) {
		w := newWorkspace(t, c)
		if _, err := api.Apply(t.Context(), client.ApplyRequest{Resources: []client.Resource{{Kind: client.KindService, Spec: []byte(`{"name":"imported","owner":"me"}`)}}}); err != nil {
			t.Fatal(err)
		}
		w.write("main.tf", `
import {
  to = mesh_service.x
  id = "imported"
}
resource "terraform_data" "owner" { input = "me" }
resource "mesh_service" "x" {
  name  = "imported"
  owner = terraform_data.owner.output
}
`)
		if got := w.planned()["mesh_service.x"]; got != "update" {
			t.Errorf("the plan says %s: it must not replace the service", got)
		}
	})

	t.Run("mistakes are found without a server", func(t *testing.T) {
		w := newWorkspace(t, c)
		w.env = append(w.env, "MESH_ADDR=")
		w.write("main.tf", `
resource "mesh_service" "api" {
  name  = "api"
  ports = { http = { protocol = "htpp", default = true }, grpc = {} }
}
resource "mesh_intention" "x" {
  source      = "Web"
  destination = "api"
  rules       = [{ action = "allow" }, { action = "alow", path_prefix = "/a/*" }]
}
resource "mesh_intentions" "y" {
  destination = "db"
  intentions  = { web = { action = "allow" }, "default/web" = { action = "deny" }, cron = {} }
}
`)
		out, code := w.try("validate")
		for _, want := range []string{
			`ports["http"].protocol`, `unknown protocol "htpp" (did you mean "http"?)`, `"Web"`, `unknown action "alow"`, "rules[1]",
			"refer to the same source", "Missing: set action",
		} {
			if !strings.Contains(strings.Join(strings.Fields(out), " "), want) {
				t.Errorf("no word of %s", want)
			}
		}
		if code != 1 || t.Failed() {
			t.Errorf("exit %d\n%s", code, out)
		}
	})

	t.Run("a token gets another secret and other rights in place", func(t *testing.T) {
		w := newWorkspace(t, c)
		token := func(policy, secret string, version int) string {
			return fmt.Sprintf("resource \"mesh_token\" \"ci\" {\n  policies = [%q]\n  secret_wo = %q\n  secret_wo_version = %d\n}\n", policy, secret, version)
		}
		works := func(secret string) bool {
			api, err := client.New(client.Config{Address: c.Servers[0].Address, Token: ca.NewSecret([]byte(secret)), Roots: c.Roots})
			if err != nil {
				t.Fatal(err)
			}
			_, err = api.Whoami(t.Context())
			return err == nil
		}
		const first, second = "first-0123456789-0123456789-0123456789", "second-0123456789-0123456789-0123456789"
		w.write("main.tf", token("read-only", first, 1))
		w.must("apply", "-auto-approve")
		id := w.ids()["mesh_token.ci"]
		w.write("main.tf", token("admin", second, 1))
		w.must("apply", "-auto-approve")
		if !works(first) || works(second) {
			t.Error("the secret changed without its version")
		}
		w.write("main.tf", token("admin", second, 2))
		w.must("apply", "-auto-approve")
		if works(first) || !works(second) || w.ids()["mesh_token.ci"] != id {
			t.Errorf("the secret did not change in place: %s, was %s", w.ids(), id)
		}

		// A requested replacement never keeps the secret valid.
		w.says(1, "plan -replace=mesh_token.ci", "The replacement has the same secret")
		if !works(second) {
			t.Error("a failed plan revoked the secret")
		}
		w.write("main.tf", token("admin", first+"-replaced", 2))
		w.must("apply", "-auto-approve", "-replace=mesh_token.ci")
		if works(second) || !works(first+"-replaced") {
			t.Error("after a replacement, want only the new secret to work")
		}
		refused := func(secret, after string) {
			if out, code := w.try("apply", "-auto-approve"); code == 0 || works(secret) || !strings.Contains(out, "generate a new secret") {
				t.Errorf("after %s, apply exits with %d:\n%s", after, code, out)
			}
		}
		w.must("taint", "mesh_token.ci") // the plan can't detect this replacement
		refused(first+"-replaced", "a taint")
		w.write("main.tf", token("admin", second+"-deleted", 2))
		w.must("apply", "-auto-approve")
		if _, err := api.DeleteToken(t.Context(), w.ids()["mesh_token.ci"], false); err != nil {
			t.Fatal(err)
		}
		refused(second+"-deleted", "a deletion outside Terraform")
		w.write("main.tf", token("admin", second+"-new", 3))
		w.must("apply", "-auto-approve")
		w.must("destroy", "-auto-approve")
		refused(second+"-new", "a destroy")
	})

	t.Run("an expired token is replaced, with the same secret", func(t *testing.T) {
		w := newWorkspace(t, c)
		token := func(ttl string) string {
			return fmt.Sprintf("resource \"mesh_token\" \"short\" {\n  policies = [\"read-only\"]\n  ttl = %q\n  secret_wo = \"short-0123456789-0123456789-0123456789\"\n}\n", ttl)
		}
		w.write("main.tf", token("1ms"))
		w.must("apply", "-auto-approve")
		if got := w.planned()["mesh_token.short"]; got != "delete,create" {
			t.Errorf("the plan says %s", got)
		}
		w.write("main.tf", token("1h"))
		w.must("apply", "-auto-approve")
		w.unchanged("after the new token")
	})

	t.Run("a longer run outlives its token", func(t *testing.T) {
		w := newWorkspace(t, c)
		made, err := api.CreateToken(t.Context(), client.TokenRequest{Policies: []string{"admin"}})
		if err != nil {
			t.Fatal(err)
		}
		w.write("token", made.Secret)
		w.env = append(w.env, "MESH_TOKEN=", "MESH_TOKEN_FILE="+filepath.Join(w.dir, "token"))
		w.write("main.tf", fmt.Sprintf(`
resource "mesh_node" "one" { name = "one" }
resource "terraform_data" "renewed" {
  provisioner "local-exec" { command = "printf %[1]s > token && MESH_TOKEN=%[1]s %[2]s token delete %[3]s" }
  depends_on = [mesh_node.one]
}
resource "mesh_node" "two" {
  name       = "two"
  depends_on = [terraform_data.renewed]
}
`, cluster.AdminToken, cluster.Program("meshctl"), made.Token.Accessor))
		w.must("apply", "-auto-approve")
	})
}

// TestPage does what the documentation says, on a machine whose Terraform knows nothing.
func TestPage(t *testing.T) {
	const page = "docs/operations/terraform.md"
	c := cluster.New(t, cluster.Plan{Servers: 1})
	w := newWorkspace(t, c)
	for _, name := range []string{"versions.tf", "cli.tfrc"} {
		if err := os.Remove(filepath.Join(w.dir, name)); err != nil {
			t.Fatal(err)
		}
	}
	w.env = append(w.env, "TF_CLI_CONFIG_FILE=", "PATH="+filepath.Dir(cluster.Program("meshctl"))+":"+os.Getenv("PATH"))
	packProvider(t, w.dir)

	text, err := os.ReadFile(filepath.Join("../../..", page))
	if err != nil {
		t.Fatal(err)
	}
	snippets, err := docs.Snippets(page, string(text))
	if err != nil {
		t.Fatal(err)
	}
	typed := 0
	for _, s := range snippets {
		if s.Lang == "terraform" && s.Name != "" {
			w.write(s.Name, s.Text)
		}
		if s.Directive != docs.On {
			continue
		}
		steps, err := docs.Transcript(s.Text)
		if err != nil {
			t.Fatalf("%s: %v", s.Where(), err)
		}
		for _, step := range steps {
			cmd := exec.CommandContext(t.Context(), "bash", "-o", "pipefail", "-c", strings.ReplaceAll(step.Command, "_amd64", "_"+runtime.GOARCH))
			cmd.Dir, cmd.Env = w.dir, append(w.env, "NO_COLOR=1", "TF_CLI_ARGS=-no-color")
			out, err := cmd.CombinedOutput()
			if err != nil || !docs.Matches(step.Output, string(out)) {
				t.Fatalf("%s: %s: %v, printed:\n%s\nthe page says:\n%s", s.Where(), step.Command, err, out, step.Output)
			}
			typed++
		}
	}
	if typed < 6 {
		t.Errorf("%s has %d commands: is it marked as such?", page, typed)
	}
}

//go:build integration

package terraform_test

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/fault/cluster"
	"github.com/meshd/meshd/tests/testutil/check"
)

// says runs Terraform, and checks its exit code and that it prints each of the phrases, however it wraps them.
func (w *workspace) says(wantCode int, args string, phrases ...string) {
	w.t.Helper()
	out, code := w.try(strings.Fields(args)...)
	text := strings.Join(strings.Fields(out), " ")
	missing := slices.DeleteFunc(phrases, func(phrase string) bool { return strings.Contains(text, phrase) })
	if code != wantCode || len(missing) > 0 {
		w.t.Fatalf("terraform %s: exit %d, want %d; missing %q in:\n%s", args, code, wantCode, missing, out)
	}
}

const apply, destroy = "apply -auto-approve", "destroy -auto-approve"

// liveMesh manages the hosts and services of cluster.Mesh. LABEL names its blocks.
const liveMesh = `
resource "mesh_node" "LABEL" {
  name     = "vm-b"
  services = ["api"]
}
resource "mesh_service" "LABEL" {
  name  = "api"
  owner = "team-api"
  ports = { default = { protocol = "http" } }
}
resource "mesh_intention" "LABEL" {
  source      = "web"
  destination = "api"
  action      = "allow"
}
resource "mesh_intentions" "LABEL" {
  destination = "db"
  intentions  = { cron = { action = "deny" } }
}
resource "mesh_peer" "LABEL" { name = "site-b" }
resource "mesh_namespace" "LABEL" { name = "shop" }
`

// reusableTokens is used by TestMistakes, because a join token can't be imported or changed like the resources in all.tf.
const reusableTokens = `
resource "mesh_join_token" "bare" {
  name_prefix = "bare-"
  services    = ["web"]
  max_uses    = 1
  ttl         = "1h"
}
resource "mesh_join_token" "full" {
  name_prefix  = "full-"
  services     = ["web"]
  max_uses     = 100
  ttl          = "30d"
  takeover     = true
  forget_after = "30m"
}
`

// TestMistakes makes ordinary mistakes in the configuration of a mesh that serves calls.
func TestMistakes(t *testing.T) {
	c := cluster.New(t, cluster.Plan{Servers: 1})
	mesh := c.Mesh(cluster.Programs())
	t.Run("live resources", func(t *testing.T) { testLiveResources(t, c, mesh) })
	t.Run("create before destroy", func(t *testing.T) { testCreateBeforeDestroy(t, c) })
	t.Run("typos", func(t *testing.T) { testTypos(t, c) })
	t.Run("blocked destroy", func(t *testing.T) { testBlockedDestroy(t, c, mesh) })
	t.Run("join tokens", func(t *testing.T) { testJoinTokens(t, c) })
}

func exists(t *testing.T, c *cluster.Cluster, kind client.Kind, parts ...string) (client.Item, bool) {
	t.Helper()
	item, err := c.Servers[0].API().Get(t.Context(), client.Ref{Kind: kind, Parts: parts})
	if err != nil && client.CodeOf(err) != client.CodeNotFound {
		t.Fatal(err)
	}
	return item, err == nil
}

func testLiveResources(t *testing.T, c *cluster.Cluster, mesh *cluster.Mesh) {
	t.Helper()
	w := newWorkspace(t, c)
	blocks := func(label string) string { return strings.ReplaceAll(liveMesh, "LABEL", label) }
	w.write("main.tf", blocks("old"))
	w.says(0, apply)
	node, _ := exists(t, c, client.KindNode, "vm-b")

	w.write("main.tf", blocks("new"))
	w.says(1, apply, "add a moved block", "deletes node vm-b", "deletes service api", "deletes intention web → api",
		"deletes intention cron → db", "deletes peer site-b", "deletes namespace shop")

	// Terraform doesn't know the name at plan time, but it turns out to be the same.
	late := func(name string) string {
		return strings.Replace(blocks("old"), `"vm-b"`, "terraform_data.name.output", 1) + fmt.Sprintf("resource \"terraform_data\" \"name\" { input = %q }\n", name)
	}
	w.write("main.tf", late("vm-b"))
	w.says(0, apply)
	if now, _ := exists(t, c, client.KindNode, "vm-b"); now.Revision != node.Revision {
		t.Errorf("node vm-b is at revision %d, want %d: it was recreated", now.Revision, node.Revision)
	}
	if status := mesh.Caller()("/"); status != 200 {
		t.Errorf("a call gets status %d, want 200", status)
	}

	w.write("main.tf", strings.Replace(blocks("old"), `"vm-b"`, `"vm-bb"`, 1))
	w.says(0, "plan", "A connected host will be removed", "must be replaced")

	// A rename that the plan can't show as a replacement fails, and the next plan shows it.
	w.says(1, "plan -refresh=false", "Cannot rename node vm-b in place")
	w.write("main.tf", late("vm-c"))
	w.says(1, apply, "Cannot rename node vm-b in place")
	if now, _ := exists(t, c, client.KindNode, "vm-b"); now.Revision != node.Revision {
		t.Errorf("node vm-b is at revision %d, want %d: an update deleted it", now.Revision, node.Revision)
	}
	w.says(0, "plan", "A connected host will be removed", "must be replaced")

	// A destroy succeeds although instances run: here, the host is not part of the configuration.
	w.write("main.tf", late("vm-b"))
	w.says(0, destroy+" -target=mesh_service.old -target=mesh_intention.old")
	if _, ok := exists(t, c, client.KindService, "default", "api"); !ok {
		t.Error("service api is gone while an instance runs")
	}
	implicit := func() bool {
		item, _ := exists(t, c, client.KindService, "default", "api")
		return strings.Contains(string(item.Status), `"implicit":true`)
	}
	if !implicit() {
		t.Error("service api is still declared after its destroy")
	}

	// Importing the implicit service declares it, even though nothing differs.
	w.write("main.tf", strings.Replace(late("vm-c"), `owner = "team-api"`, "", 1)+"import {\n to = mesh_service.old\n id = \"api\"\n}\n")
	w.says(0, apply, "The service is not declared")
	if implicit() {
		t.Error("service api is still implicit after its import")
	}
	if _, ok := exists(t, c, client.KindNode, "vm-b"); ok {
		t.Error("node vm-b still exists after its block got another name")
	}
	w.says(0, destroy)
}

// inheritedLifecycle has a VM that passes create_before_destroy on to its dependencies. COMMAND provisions the VM.
const inheritedLifecycle = `
resource "mesh_node" "x" { name = "replaced" }
resource "mesh_namespace" "x" { name = "replaced" }
resource "mesh_intentions" "x" {
  destination = "replaced"
  intentions  = { cron = { action = "deny" } }
}
resource "mesh_token" "x" {
  policies  = ["read-only"]
  secret_wo = "replaced-0123456789-0123456789-0123456789"
}
resource "terraform_data" "vm" {
  depends_on = [mesh_node.x, mesh_namespace.x, mesh_intentions.x, mesh_token.x]
  lifecycle { create_before_destroy = true }
  provisioner "local-exec" { command = "COMMAND" }
}
`

func testCreateBeforeDestroy(t *testing.T, c *cluster.Cluster) {
	t.Helper()

	const blocks = " mesh_node.x mesh_namespace.x mesh_intentions.x mesh_token.x"

	replace := apply + " -replace=mesh_node.x -replace=mesh_namespace.x -replace=mesh_intentions.x"
	working := strings.Replace(inheritedLifecycle, "COMMAND", "true", 1)

	w := newWorkspace(t, c)
	w.write("main.tf", working)
	w.says(0, apply)

	token := w.ids()["mesh_token.x"]

	w.says(1, apply+" -replace=mesh_token.x", "The replacement has the same secret")
	w.says(0, replace) // the node has no credentials to revoke
	w.unchanged("after the replacement")

	// A replacement that would leave a node's credentials valid fails, until the node is deleted from the mesh.
	api := c.Servers[0].API()
	check.Must(api.JoinToken(t.Context(), client.JoinTokenRequest{Node: "replaced"}))
	w.says(1, apply+" -replace=mesh_node.x", "node replaced were not revoked")
	check.Must(api.Delete(t.Context(), client.Ref{Kind: client.KindNode, Parts: []string{"replaced"}}, client.AnyRevision))
	w.says(0, apply)
	w.unchanged("after the node was deleted and created again")

	// The VM fails, so the old objects stay in the state.
	w.write("main.tf", strings.Replace(inheritedLifecycle, "COMMAND", "false", 1))
	w.says(0, "taint mesh_token.x")
	w.says(1, replace+" -replace=terraform_data.vm", "provisioner error")

	w.write("main.tf", working)
	w.says(1, apply, "deletes token "+token, "deletes intention cron → replaced", "lists a deposed object")
	w.says(0, "state rm"+blocks)
	w.says(0, apply)

	if got := w.ids()["mesh_token.x"]; got != token {
		t.Errorf("the token's accessor is %s, want %s", got, token)
	}

	// With a new secret, the old token really is deleted.
	w.write("main.tf", strings.Replace(working, "replaced-0", "rotated-0", 1))
	w.says(0, apply+" -replace=mesh_token.x")

	if _, err := c.Servers[0].API().Token(t.Context(), token); client.CodeOf(err) != client.CodeNotFound {
		t.Errorf("reading the old token: got %v, want not found", err)
	}

	w.says(0, destroy)
}

func testTypos(t *testing.T, c *cluster.Cluster) {
	t.Helper()
	w := newWorkspace(t, c)
	deny := func(label, destination, reason string) string {
		return fmt.Sprintf("resource \"mesh_intention\" %q {\n source = \"cron\"\n destination = %q\n action = \"deny\"\n reason = %s\n}\n", label, destination, reason)
	}
	w.write("main.tf", deny("x", "typos", "null"))
	w.says(0, apply)
	w.write("main.tf", deny("x", "dfeault/typos", "null"))
	w.says(1, apply, "The old resource would be deleted", "dfeault")
	w.write("main.tf", deny("x", "Typos", "uuid()")+deny("y", "twice", `"a"`)+deny("z", "twice", `"b"`))
	w.says(1, "validate", `"Typos"`)
	w.write("main.tf", deny("x", "typos", "null")+deny("y", "twice", `"a"`)+deny("z", "twice", `"b"`)+`
resource "mesh_token" "unset" {
  policies  = ["raed-only"]
  secret_wo = ""
}
data "mesh_nodes" "unset" { prefix = "" }
data "mesh_intention_check" "typo" {
  source      = "wbe"
  destination = "web"
}
`)
	w.says(1, apply, "Duplicate intention cron → twice", "The secret has 0 characters", "raed-only", "Empty filter", "names an unknown service")
	if _, ok := exists(t, c, client.KindIntention, "default", "typos", "default", "cron"); !ok {
		t.Error("a failed run deleted the deny intention")
	}
}

func testBlockedDestroy(t *testing.T, c *cluster.Cluster, mesh *cluster.Mesh) {
	t.Helper()
	w := newWorkspace(t, c)
	w.write("main.tf", `
resource "mesh_label" "pci" { name = "pci" }
resource "mesh_intention" "pci" {
  source      = "label:pci"
  destination = "vault"
  action      = "deny"
}
resource "mesh_namespace" "jobs" {
  name    = "jobs"
  observe = { until = "2020-01-01T00:00:00Z" }
}
`)
	w.says(0, apply)
	mesh.Put(client.KindIntention, `{"source":"label:pci","destination":"other","action":"allow"}`)
	w.says(1, destroy, "label pci is still used by", "nothing was deleted")
	if len(w.ids()) != 3 {
		t.Errorf("a failed destroy left only %v", w.ids())
	}

	for _, item := range intentionsOf(t, c.Servers[0].API()) {
		if item.Ref.Parts[1] == "other" {
			if _, err := c.Servers[0].API().Delete(t.Context(), item.Ref, client.AnyRevision); err != nil {
				t.Fatal(err)
			}
		}
	}
	mesh.Put(client.KindNode, `{"name":"vm-a","services":["web","jobs/*"]}`)
	mesh.Web.Write("service \"worker\" { namespace = \"jobs\" }\n", 0o644, "services.d", "worker.hcl")
	check.Within(t, check.Timeout, "jobs/worker registers", func() string {
		if _, ok := exists(t, c, client.KindService, "jobs", "worker"); !ok {
			return "it doesn't exist"
		}
		return ""
	})
	w.says(0, destroy, "Terraform no longer manages namespace jobs")
	if left, _ := exists(t, c, client.KindNamespace, "jobs"); !json.Valid(left.Spec) || strings.Contains(string(left.Spec), "observe") {
		t.Errorf("namespace jobs is %s, want it to stay without observe mode", left.Spec)
	}
}

func testJoinTokens(t *testing.T, c *cluster.Cluster) {
	t.Helper()
	api, w := c.Servers[0].API(), newWorkspace(t, c)
	reusable := func() []client.JoinTokenInfo {
		all, err := api.JoinTokens(t.Context(), "")
		if err != nil {
			t.Fatal(err)
		}
		return slices.DeleteFunc(all.Tokens, func(token client.JoinTokenInfo) bool { return token.MaxUses == 0 })
	}
	w.write("main.tf", reusableTokens+`
ephemeral "mesh_join_token" "one" {
  node         = "vm-z"
  services     = ["web"]
  forget_after = "1h"
}
resource "terraform_data" "host" {
  provisioner "local-exec" {
    command     = "test -n \"$TOKEN\""
    environment = { TOKEN = ephemeral.mesh_join_token.one.token }
  }
}
`)
	reader, err := api.CreateToken(t.Context(), client.TokenRequest{Policies: []string{"read-only"}})
	if err != nil {
		t.Fatal(err)
	}
	readOnly := *w
	readOnly.env = append(slices.Clone(w.env), "MESH_TOKEN="+reader.Secret)
	readOnly.says(0, "plan -out=plan.bin", "No join token was created")
	readOnly.says(1, apply, "Could not create a join token for vm-z")
	w.says(0, "apply plan.bin")
	readOnly.unchanged("with a read-only token")
	made := reusable()
	if len(made) != 2 || !slices.ContainsFunc(made, func(token client.JoinTokenInfo) bool { return token.Takeover && token.ForgetAfter > 0 }) {
		t.Fatalf("got reusable tokens %+v, want two", made)
	}
	if _, err := api.RevokeJoinToken(t.Context(), made[0].Accessor); err != nil {
		t.Fatal(err)
	}
	w.says(0, apply, "1 added, 0 changed, 0 destroyed")

	// The rotation would break both tokens. It stays on hold, so the provider can still verify the server.
	check.Must(api.RotateCA(t.Context(), client.CARotateRequest{NoCrossSign: true}))
	w.says(0, apply, "2 added, 0 changed, 2 destroyed")
	if made = reusable(); len(made) != 2 || made[0].RootState != "" || made[1].RootState != "" {
		t.Errorf("got reusable tokens %+v, want two that outlast the rotation", made)
	}
	check.Must(api.AbortRotation(t.Context()))
	w.says(0, destroy)
	if left := reusable(); len(left) > 0 {
		t.Errorf("a destroy left the tokens %+v", left)
	}
}

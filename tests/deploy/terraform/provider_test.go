//go:build integration

package terraform_test

import (
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/fault/cluster"
	"github.com/meshd/meshd/tests/testutil/check"
)

// TestProvider goes through the life of every resource, with all that is optional unset and
// set. Its parts build on each other.
func TestProvider(t *testing.T) {
	c := cluster.New(t, cluster.Plan{Servers: 3})
	api := c.Servers[0].API()
	w := newWorkspace(t, c)
	w.copy("all.tf")

	t.Run("every resource is tried", func(t *testing.T) {
		var schemas struct {
			Providers map[string]struct {
				Resources map[string]any `json:"resource_schemas"`
			} `json:"provider_schemas"`
		}
		w.decode(&schemas, "providers", "schema", "-json")
		config, err := os.ReadFile("testdata/all.tf")
		if err != nil {
			t.Fatal(err)
		}
		pairing, err := os.ReadFile("testdata/pairing.tf") // it needs other meshes: see TestPairing
		if err != nil {
			t.Fatal(err)
		}
		config = slices.Concat(config, pairing, []byte(reusableTokens))
		for name := range schemas.Providers["registry.terraform.io/meshd/mesh"].Resources {
			for _, variant := range []string{"bare", "full"} {
				if !strings.Contains(string(config), fmt.Sprintf("resource %q %q", name, variant)) {
					t.Errorf("testdata/all.tf has no %s %s", name, variant)
				}
			}
		}
		if len(schemas.Providers) == 0 {
			t.Error("there is no provider")
		}
	})

	w.must("apply", "-auto-approve")
	if _, err := api.Steer(t.Context(), catalog.Name{Namespace: "shop", Name: "cart"}, client.RolloutUndo, client.SteerRequest{}); err != nil {
		t.Fatal(err)
	}
	w.unchanged("after the first apply, and the return of a rollout")
	state, err := os.ReadFile(filepath.Join(w.dir, "terraform.tfstate"))
	if err != nil || strings.Contains(string(state), "-secret-") {
		t.Errorf("the state has a secret, or can't be read: %v", err)
	}
	all := w.ids()

	t.Run("an import has no difference", func(t *testing.T) {
		other := newWorkspace(t, c)
		other.copy("all.tf")
		var imports strings.Builder
		for _, address := range slices.Sorted(maps.Keys(all)) {
			if address == "mesh_intentions.bare" || address == "mesh_token.full" {
				continue // there is nothing to import; the secret's version can't be read
			}
			fmt.Fprintf(&imports, "import {\n  to = %s\n  id = %q\n}\n", address, all[address])
		}
		other.write("imports.tf", imports.String())
		for address, action := range other.planned() {
			if want := address == "mesh_intentions.bare" || address == "mesh_token.full"; action != "no-op" && !want {
				t.Errorf("%s after its import: %s", address, action)
			}
		}
		if t.Failed() {
			t.Log(other.must("plan"))
		}
	})

	t.Run("an import by identity", func(t *testing.T) {
		var terraform struct {
			Version string `json:"terraform_version"`
		}
		w.decode(&terraform, "version", "-json")
		if minor, _ := strconv.Atoi(strings.Split(terraform.Version, ".")[1]); minor < 12 || strings.Contains(w.must("version"), "OpenTofu") {
			t.Logf("%s refuses identity in import blocks; Terraform 1.12 takes it", terraform.Version)
			return
		}
		other := newWorkspace(t, c)
		other.copy("all.tf")
		other.write("imports.tf", fmt.Sprintf(`
import {
  to       = mesh_intention.bare
  identity = { source = "web", destination = "api" }
}
import {
  to       = mesh_intentions.full
  identity = { destination = "db" }
}
import {
  to       = mesh_token.bare
  identity = { accessor = %q }
}
import {
  to       = mesh_service.full
  identity = { namespace = "batch", name = "cron" }
}
`, all["mesh_token.bare"]))
		planned := other.planned()
		for _, address := range []string{"mesh_intention.bare", "mesh_intentions.full", "mesh_token.bare", "mesh_service.full"} {
			if planned[address] != "no-op" {
				t.Errorf("%s after its import: %s", address, planned[address])
			}
		}
	})

	t.Run("an exported mesh has no difference", func(t *testing.T) {
		other := newWorkspace(t, c)
		other.env = append(other.env, "MESH_NAMESPACE=")
		cmd := exec.CommandContext(t.Context(), cluster.Program("meshctl"), "export", "terraform")
		cmd.Dir, cmd.Env = other.dir, other.env // next to versions.tf
		exported, err := cmd.Output()
		if err != nil {
			t.Fatal(err)
		}
		other.write("mesh.tf", string(exported))
		other.must("fmt", "-check")
		planned := other.planned()
		for address, action := range planned {
			if action != "no-op" {
				t.Errorf("%s after its export: %s", address, action)
			}
		}
		if len(planned) != 40 { // one for each that the test made but the tokens, and two for mesh_intentions.full
			t.Errorf("%d resources were exported: %v", len(planned), planned)
		}
	})

	t.Run("a change behind its back is a difference", func(t *testing.T) {
		changeAll(t, api)
		planned := w.planned()
		for address := range all {
			// These have nothing that could be changed.
			if strings.HasPrefix(address, "mesh_namespace.") {
				continue
			}
			if planned[address] != "update" {
				t.Errorf("%s was changed; the plan says %s", address, planned[address])
			}
		}
		if t.Failed() {
			t.Log(w.must("plan"))
		}
		w.must("apply", "-auto-approve")
		w.unchanged("after the second apply")
	})

	t.Run("what was deleted is created again", func(t *testing.T) {
		deleteAll(t, api)
		config, err := os.ReadFile("testdata/all.tf")
		if err != nil {
			t.Fatal(err)
		}
		w.write("all.tf", strings.ReplaceAll(string(config), "-secret-", "-new-secret-")) // the old secrets were revoked with their tokens
		planned := w.planned()
		for address := range all {
			want := "create"
			if strings.HasPrefix(address, "mesh_intentions.") {
				want = "update" // of the list of all, which is empty
			}
			if planned[address] != want && address != "mesh_intentions.bare" {
				t.Errorf("%s was deleted; the plan says %s", address, planned[address])
			}
		}
		w.must("apply", "-auto-approve")
		w.unchanged("after the third apply")
	})

	t.Run("a refused token removes nothing", func(t *testing.T) {
		made, err := api.CreateToken(t.Context(), client.TokenRequest{Policies: []string{"admin"}})
		if err != nil {
			t.Fatal(err)
		}
		if _, err := api.DeleteToken(t.Context(), made.Token.Accessor, false); err != nil {
			t.Fatal(err)
		}
		env := w.env
		w.env = append(slices.Clone(env), "MESH_TOKEN="+made.Secret)
		for _, args := range [][]string{{"plan"}, {"apply", "-auto-approve"}, {"apply", "-refresh-only", "-auto-approve"}, {"destroy", "-auto-approve"}} {
			out, code := w.try(args...)
			if code != 1 || !strings.Contains(out, "Nothing was removed from the state") {
				t.Errorf("terraform %v with a refused token: exit %d\n%s", args, code, out)
			}
		}
		w.env = env
		if got := w.ids(); !maps.Equal(keys(got), keys(all)) {
			t.Errorf("the state has %v, had %v", got, all)
		}
		w.unchanged("with a good token again")
	})

	w.must("destroy", "-auto-approve")
	for _, kind := range []client.Kind{client.KindIntention, client.KindNode, client.KindService, client.KindRole} {
		if left, err := api.List(t.Context(), kind, client.Selection{}); err != nil || len(left.Items) > 0 {
			t.Errorf("after destroy there are %v, %v", left.Items, err)
		}
	}
}

func keys(m map[string]string) map[string]bool {
	out := map[string]bool{}
	for k := range m {
		out[k] = true
	}
	return out
}

// changeAll changes every resource of testdata/all.tf as people do with meshctl.
func changeAll(t *testing.T, api *client.Client) {
	t.Helper()
	const otherGateway = `"listeners":[{"name":"a","port":81,"protocol":"http"}],"sites":[{"name":"a","hosts":["*"],"service":"api"}]}`
	const otherIssuer = `"issuer":"other","jwks":"{\"keys\":[{\"kty\":\"OKP\",\"crv\":\"Ed25519\",\"x\":\"11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo\"}]}"}`
	request := client.ApplyRequest{}
	for _, r := range []struct {
		kind client.Kind
		spec string
	}{
		{client.KindNode, `{"name":"vm-1","services":["web"]}`},
		{client.KindNode, `{"name":"vm-2","services":["web"],"labels":{"rack":"r13"}}`},
		{client.KindService, `{"name":"client","owner":"me"}`},
		{client.KindService, `{"namespace":"batch","name":"cron","ports":[{"name":"http","protocol":"grpc"}]}`},
		{client.KindIntention, `{"source":"web","destination":"api","action":"deny"}`},
		{client.KindIntention, `{"source":"spiffe://other.example.com/ns/default/svc/web","destination":"api","action":"allow"}`},
		{client.KindIntention, `{"source":"stranger","destination":"client","action":"allow"}`},
		{client.KindIntention, `{"source":"stranger","destination":"db","action":"allow"}`},
		{client.KindIntention, `{"source":"label:pci","destination":"api","action":"allow"}`},
		{client.KindGateway, `{"name":"edge",` + otherGateway},
		{client.KindGateway, `{"name":"front",` + otherGateway},
		{client.KindEgress, `{"name":"*.example.com","service":"example","ports":[8443]}`},
		{client.KindEgress, `{"name":"db.example.org","service":"example"}`},
		{client.KindPeer, `{"name":"site-b","gateway":"other"}`},
		{client.KindPeer, `{"name":"site-c"}`},
		{client.KindExport, `{"name":"db","to":["other"]}`},
		{client.KindExport, `{"namespace":"shop","name":"cart","to":["other"]}`},
		{client.KindExport, `{"namespace":"shop","name":"*","to":["other"]}`},
		{client.KindLabel, `{"name":"nobody","services":["web"]}`},
		{client.KindLabel, `{"name":"pci"}`},
		{client.KindJWTProvider, `{"name":"sso",` + otherIssuer},
		{client.KindJWTProvider, `{"name":"edge",` + otherIssuer},
		{client.KindPolicy, `{"name":"operators","rules":[{"kinds":["operator"],"verbs":["write"]}]}`},
		{client.KindPolicy, `{"name":"deployer","rules":[{"kinds":["node"],"name":"*","verbs":["write"]}]}`},
		{client.KindJoinRule, `{"name":"nomad","jwt":{"audience":"other","jwks_url":"https://nomad.example.com"},"match":{"sub":"x"},"node":"x"}`},
		{client.KindJoinRule, `{"name":"fleet","jwt":{"audience":"other","jwks_url":"https://nomad.example.com"},"match":{"sub":"x"},"node":"x"}`},
		{client.KindFederation, `{"name":"static.example.org","bundle":"{\"keys\":[]}"}`},
		{client.KindFederation, `{"name":"partner.example.org","bundle":"{\"keys\":[]}"}`},
		{client.KindServicePolicy, `{"name":"db","balance":"random"}`},
		{client.KindServicePolicy, `{"namespace":"shop","name":"cart","subsets":{"v9":{"version":"v9"},"v1":{},"v2":{}}}`},
		{client.KindAdoption, `{"name":"db","stage":"routed"}`},
		{client.KindAdoption, `{"namespace":"shop","name":"cart","stage":"seen"}`},
		{client.KindRollout, `{"name":"db","to":{"version":"v2"},"every":"1m"}`},
		{client.KindRollout, `{"namespace":"shop","name":"cart","to":{"version":"v3"}}`},
		{client.KindRoute, `{"name":"db","override_from":["*"]}`},
		{client.KindRoute, `{"namespace":"shop","name":"cart","rules":[{"to":[{"subset":"v9"}]}]}`},
		{client.KindRole, `{"name":"watchers","policies":["admin"]}`},
		{client.KindRole, `{"name":"shop-team","policies":["admin"]}`},
	} {
		request.Resources = append(request.Resources, client.Resource{Kind: r.kind, Spec: json.RawMessage(r.spec)})
	}
	if _, err := api.Apply(t.Context(), request); err != nil {
		t.Fatal(err)
	}
	for _, token := range ours(t, api) {
		if _, err := api.UpdateToken(t.Context(), token.Accessor, client.TokenUpdate{Description: "changed", Policies: []string{"admin"}}, false); err != nil {
			t.Fatal(err)
		}
	}
}

// ours are the tokens but the operator's own.
func ours(t *testing.T, api *client.Client) []client.Token {
	t.Helper()
	all, err := api.Tokens(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	return slices.DeleteFunc(all.Tokens, func(t client.Token) bool { return t.CreatedBy == "" })
}

func deleteAll(t *testing.T, api *client.Client) {
	t.Helper()
	for _, token := range ours(t, api) {
		if _, err := api.DeleteToken(t.Context(), token.Accessor, false); err != nil {
			t.Fatal(err)
		}
	}
	for _, kind := range slices.Backward(client.Kinds()) {
		found, err := api.List(t.Context(), kind, client.Selection{})
		if err != nil {
			t.Fatal(err)
		}
		for _, item := range found.Items {
			if item.Name == "default" || item.Revision == 0 {
				continue // it always exists
			}
			if _, err := api.Delete(t.Context(), item.Ref, client.AnyRevision); err != nil {
				t.Fatalf("delete %s %s: %v", kind, item.Name, err)
			}
		}
	}
}

// TestLeaderRestarts applies 500 intentions while the leader is restarted.
func TestLeaderRestarts(t *testing.T) {
	c := cluster.New(t, cluster.Plan{Servers: 3})
	w := newWorkspace(t, c)
	w.write("main.tf", many(500))
	done := make(chan string, 1)
	go func() {
		out, code := w.try("apply", "-auto-approve")
		done <- fmt.Sprintf("exit %d\n%s", code, out)
	}()
	api := c.Servers[0].Dial(c.Servers[0].Socket())
	for len(intentionsOf(t, api)) < 50 {
		<-time.After(10 * time.Millisecond)
	}
	leader := c.Leader()
	leader.Stop()
	between := len(intentionsOf(t, c.Others(leader)[0].API()))
	leader.Start()
	leader.Ready(20 * time.Second)
	if out := <-done; !strings.HasPrefix(out, "exit 0") || between >= 500 {
		t.Errorf("with %d intentions, the leader ended; then: %s", between, out)
	}
	if n := len(intentionsOf(t, leader.API())); n != 500 {
		t.Errorf("%d intentions, want 500", n)
	}
	w.unchanged("after the restart")
}

// TestManyIntentions says what many intentions add to a plan, beside as many resources that
// do nothing.
func TestManyIntentions(t *testing.T) {
	n := check.Size(200, 2000)
	c := cluster.New(t, cluster.Plan{Servers: 1})
	request := client.ApplyRequest{}
	for i := range n {
		request.Resources = append(request.Resources, client.Resource{Kind: client.KindIntention, Spec: fmt.Appendf(nil, `{"source":"web-%d","destination":"api","action":"allow"}`, i)})
	}
	if _, err := c.Servers[0].API().Apply(t.Context(), request); err != nil {
		t.Fatal(err)
	}
	plan := func(config string) time.Duration {
		w := newWorkspace(t, c)
		w.write("main.tf", strings.Replace(config, "COUNT", "1", 1))
		if strings.Contains(config, "terraform_data") {
			w.write("versions.tf", "")
		}
		w.must("apply", "-auto-approve")
		w.multiply(n)
		w.write("main.tf", strings.Replace(config, "COUNT", strconv.Itoa(n), 1))
		var took []time.Duration
		for range 3 {
			begun := time.Now()
			w.unchanged("of many")
			took = append(took, time.Since(begun))
		}
		slices.Sort(took)
		return took[1]
	}
	ours := plan(strings.Replace(many(0), "= 0", "= COUNT", 1))
	nothing := plan("resource \"terraform_data\" \"many\" {\n  count = COUNT\n  input = \"web-${count.index}\"\n}\n")
	t.Logf("a plan of %d intentions takes %s, of as many terraform_data %s", n, ours.Round(10*time.Millisecond), nothing.Round(10*time.Millisecond))
}

func intentionsOf(t *testing.T, api *client.Client) []client.Item {
	t.Helper()
	found, err := api.List(t.Context(), client.KindIntention, client.Selection{})
	if err != nil {
		t.Error(err)
	}
	return found.Items
}

func many(n int) string {
	return fmt.Sprintf(`resource "mesh_intention" "many" {
  count       = %d
  source      = "web-${count.index}"
  destination = "api"
  action      = "allow"
}
`, n)
}

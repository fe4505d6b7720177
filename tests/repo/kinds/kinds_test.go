// Package kinds_test is the checklist for a new resource kind. It names what a kind of server/client
// still lacks in the other parts of meshd, and the file to edit.
package kinds_test

import (
	"encoding/json"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/api"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/terraform"
	"github.com/meshd/meshd/tests/testutil/check"
)

const root = "../../.."

// releasedKinds are those of version 0.7.0, whose feature level is releasedLevel.
const (
	releasedKinds = "namespace node service instance egress peer export label jwt_provider intention service_policy route rollout gateway " +
		"adoption set policy role join_rule federation"
	releasedLevel = catalog.MinFeatureLevel
)

func TestEveryKindIsComplete(t *testing.T) {
	t.Parallel()
	paths, schemas := apiPaths(t), terraformSchemas(t)
	for _, kind := range client.Kinds() {
		for _, todo := range slices.Concat(missingRights(kind), missingTable(kind), missingRoutes(kind, paths), missingTexts(kind, schemas), missingMentions(kind)) {
			t.Errorf("kind %s: %s", kind, todo)
		}
	}
	for _, name := range catalog.PolicyKinds() {
		if !slices.Contains(client.Kinds(), client.Kind(name)) && !slices.Contains([]string{"token", "join_token", "operator", "snapshot", "audit"}, name) {
			t.Errorf("kind %s: server/client/kinds.go: add its constant, and a row to kinds", name)
		}
	}
}

func missingRights(kind client.Kind) []string {
	name := string(kind)
	if kind.IsTraffic() || kind == client.KindAdoption {
		name = string(client.KindService)
	}
	if !slices.Contains(catalog.PolicyKinds(), name) {
		return []string{"catalog/kinds.go: add a row to policyKinds, or only admins can use it"}
	}
	// One egress rule can take hosts from another, so a right covers all of them.
	if namespaced, named := catalog.ScopeOfKind(name); named == (kind == client.KindEgress) || namespaced != (len(kind.Parts()) > 1) {
		return []string{fmt.Sprintf("catalog/kinds.go: make its scope in policyKinds match the parts of its name, %q", kind.Parts())}
	}
	return nil
}

func missingTable(kind client.Kind) []string {
	name := strings.ReplaceAll(string(kind), "_", "-")
	switch level, ok := state.LevelOf(state.Kind(name)); {
	case !ok:
		return []string{fmt.Sprintf("server/state/tables.go: declare the table %q with namedKind or namespacedKind, and add it to tables", name)}
	case level > catalog.FeatureLevel:
		return []string{fmt.Sprintf("catalog/kinds.go: raise FeatureLevel to %d", level)}
	case level <= releasedLevel && !slices.Contains(strings.Fields(releasedKinds), string(kind)):
		return []string{fmt.Sprintf("server/state/tables.go: give its table a feature level above %d, or released servers would ignore its records", releasedLevel)}
	}
	return nil
}

func missingRoutes(kind client.Kind, paths map[string]json.RawMessage) []string {
	if paths["/v1/"+kind.Collection()] == nil {
		return []string{"server/internal/resource/kinds.go: add a row to collections with byName or inNamespace"}
	}
	return nil
}

// apiPaths returns the paths of the OpenAPI document.
func apiPaths(t *testing.T) map[string]json.RawMessage {
	t.Helper()
	log, engine := slog.New(slog.DiscardHandler), store.NewMemory()
	t.Cleanup(func() { check.NoError(t, engine.Close()) })
	response := httptest.NewRecorder()
	api.New(api.Config{State: state.New(engine, log), Log: log}).Handler(true).
		ServeHTTP(response, httptest.NewRequestWithContext(t.Context(), http.MethodGet, "/v1/openapi.json", nil))
	var document struct{ Paths map[string]json.RawMessage }
	if err := json.Unmarshal(response.Body.Bytes(), &document); err != nil || len(document.Paths) == 0 {
		t.Fatalf("read the OpenAPI document: %v: %s", err, response.Body)
	}
	return document.Paths
}

func terraformSchemas(t *testing.T) map[string]schema.Schema {
	t.Helper()
	schemas := map[string]schema.Schema{}
	for _, create := range terraform.New("test").Resources(t.Context()) {
		var name resource.MetadataResponse
		var response resource.SchemaResponse
		create().Metadata(t.Context(), resource.MetadataRequest{ProviderTypeName: "mesh"}, &name)
		create().Schema(t.Context(), resource.SchemaRequest{}, &response)
		schemas[name.TypeName] = response.Schema
	}
	return schemas
}

func formOf(kind client.Kind) (client.Form, bool) {
	for _, form := range client.Forms() {
		if form.Kind == kind {
			return form, true
		}
	}
	return client.Form{}, false
}

// missingTexts checks that a kind has a resource with a description. The tests of the provider go through its nested fields, too.
func missingTexts(kind client.Kind, schemas map[string]schema.Schema) []string {
	form, written := formOf(kind)
	if !written {
		return nil
	}
	var paths []string
	found := schemas["mesh_"+string(kind)]
	if found.MarkdownDescription == "" {
		paths = append(paths, "")
	}
	for name, attribute := range found.Attributes {
		if attribute.GetMarkdownDescription() == "" {
			paths = append(paths, name)
		}
	}
	if len(paths) == 0 {
		return nil
	}
	slices.Sort(paths)
	return []string{fmt.Sprintf("the file of %s: describe %q in its method Descriptions", form.Type, paths)}
}

// missingMentions searches the generated files, docs and tests that need an entry for each kind. It
// only finds that one is absent: other tests check what it says.
func missingMentions(kind client.Kind) (todo []string) {
	type mention struct{ file, text, todo string }
	name, plural, constant := string(kind), kind.Collection(), "client.kind"+strings.ReplaceAll(string(kind), "_", "")
	mentions := []mention{
		{ansibleModuleFile, `"` + plural + `"`, "run go test ./tests/repo/kinds -update"},
		{"docs/reference/api.md", "/v1/" + plural, "run make docs"},
		{"terraform/examples/data-sources/mesh_" + plural + "/data-source.tf", "mesh_" + plural, "write an example"},
		{"terraform/docs/data-sources/" + plural + ".md", "mesh_" + plural, "run make docs-terraform"},
		{"server/api/authorization_test.go", "/v1/" + plural, "say in routeRows who may use its routes"},
		{"tests/model/tenancy/generate_test.go", constant, "add a generator to generator.resources"},
	}
	if kind != client.KindEgress {
		mentions = append(mentions, mention{"server/api/scoped_test.go", constant, "add a row to ranges"})
	}
	if !kind.IsTraffic() {
		mentions = append(mentions, mention{"docs/reference/access.md", "`" + name + "`", "add it to the table of kinds"})
	}
	if _, written := formOf(kind); written {
		mentions = append(mentions,
			mention{"docs/reference/manifests.md", "`" + name + "`", "describe it and its fields"},
			mention{"terraform/examples/resources/mesh_" + name + "/resource.tf", "mesh_" + name, "write an example, and import.sh next to it"},
			mention{"terraform/docs/resources/" + name + ".md", "mesh_" + name, "run make docs-terraform"},
			mention{"terraform/provider_test.go", constant, "add a spec to TestShape"},
			mention{"tests/deploy/terraform/testdata/all.tf", `"mesh_` + name + `"`, "add a resource"},
		)
	}
	for _, m := range mentions {
		if text, err := os.ReadFile(filepath.Join(root, m.file)); err != nil || !strings.Contains(strings.ToLower(string(text)), m.text) {
			todo = append(todo, m.file+": "+m.todo)
		}
	}
	return todo
}

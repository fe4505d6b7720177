package export_test

import (
	"reflect"
	"strings"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/export"
)

func TestManifestsAcceptUnambiguousSpellings(t *testing.T) {
	t.Parallel()

	const login = `join_rule "ci" {
  jwt   = { issuer = "https://gitlab.example.com", audience = "mesh", jwks_url = "https://gitlab.example.com/keys" }
  match = { project_id = 74, ref_path = "refs/heads/main", ref_protected = true }
  login = { policies = ["p"] }
}`

	// This is what Ansible sends, after it has read no as false and 010 as 8.
	parsedLogin := func(claim string) string {
		return `{"kind": "join_rule", "name": "ci", "login": {"policies": ["p"]},
"jwt": {"issuer": "https://gitlab.example.com", "audience": "mesh", "jwks_url": "https://gitlab.example.com/keys"},
"match": {"project_id": 74, "ref_path": "refs/heads/main", ` + claim + `}}`
	}

	for _, row := range []struct{ format, text, want string }{
		{"yaml", "{kind: INTENTION, source: a, destination: b, action: Allow}", `{"source":"a","destination":"b","action":"allow"}`},
		{"yaml", "{kind: policy, name: p, rules: [{kinds: [Node], name: '*', verbs: [READ]}]}", `"kinds":["node"],"name":"*","verbs":["read"]`},
		{"yaml", "{kind: service_policy, name: a, retry: {attempts: '2', on: [503, UNAVAILABLE]}}", `"attempts":2,"on":["503","unavailable"]`},
		{"yaml", "{kind: node, name: a, labels: {rack: 7, spot: true, protocol: TCP}}", `{"rack":"7","spot":"true","protocol":"TCP"}`},
		{"hcl", `export "batch/*" { to = ["b"] }`, `{"name":"*","to":["b"],"namespace":"batch"}`},
		{"hcl", `service "shop/api" { namespace = "shop" }`, `{"name":"api","namespace":"shop"}`},
		{"hcl", login, `{"project_id":"74","ref_path":"refs/heads/main","ref_protected":"true"}`},
		{"json", parsedLogin(`"ref_protected": true`), `{"project_id":"74","ref_path":"refs/heads/main","ref_protected":"true"}`},
		{"json", `{"kind": "service_policy", "name": "a", "retry": {"attempts": 2, "on": [503]}}`, `"on":["503"]`},

		// These could mean something else.
		{"hcl", `service "shop/api" { namespace = "web" }`, "includes a namespace"},
		{"hcl", `service "shop/api" { namespace = "" }`, "includes a namespace"},
		{"hcl", `service "a/a/b" {}`, "invalid name"},
		{"hcl", `service "Shop" {}`, "invalid name"},
		{"yaml", "{kind: join_rule, name: shop/ci}", "invalid name"},
		{"yaml", "{kind: intention, source: a, destination: b, action: deny, ports: [8080]}", "expected a quoted string"},
		{"yaml", "{kind: node, name: a, labels: {rack: 007}}", "expected a quoted string"},
		{"yaml", "{kind: node, name: a, labels: {spot: True}}", "expected a quoted string"},
		{"json", `{"kind": "node", "name": "a", "labels": {"version": 1.1}}`, "expected a quoted string"},
		{"json", `{"kind": "node", "name": "a", "labels": {"country": false}}`, "expected a quoted string"},
		{"json", `{"kind": "node", "name": "a", "labels": {"project_id": 8}}`, "expected a quoted string"},
		{"json", `{"kind": "node", "name": 8}`, "expected a quoted string"},
		{"json", parsedLogin(`"environment": false`), "expected a quoted string"},
		{"json", parsedLogin(`"account_id": 1402433619`), "expected a quoted string"},
	} {
		var got string
		if loaded, err := manifest.Load("a."+row.format, []byte(row.text), export.Kinds()); err != nil {
			got = err.Error()
		} else {
			got = string(loaded[0].JSON)
		}

		if !strings.Contains(got, row.want) {
			t.Errorf("%s: got %s, want %s", row.text, got, row.want)
		}
	}
}

// A field whose type is an enumeration needs the keyword tag, or it rejects the letter cases that other fields accept.
func TestEveryEnumerationIsAKeyword(t *testing.T) {
	t.Parallel()

	seen := map[reflect.Type]bool{}

	var visit func(of reflect.Type, field reflect.StructField)
	visit = func(of reflect.Type, field reflect.StructField) {
		switch kind := of.Kind(); {
		case kind == reflect.Pointer, kind == reflect.Slice, kind == reflect.Map:
			visit(of.Elem(), field)
		case kind == reflect.Struct && !seen[of]:
			seen[of] = true
			for _, f := range reflect.VisibleFields(of) {
				if f.Tag.Get("json") != "" {
					visit(f.Type, f)
				}
			}
		case kind == reflect.String && of.PkgPath() != "" && field.Tag.Get("keyword") != "lower":
			t.Errorf(`field %s of type %s lacks the tag keyword:"lower"`, field.Name, of)
		}
	}

	visit(reflect.TypeFor[catalog.Definition](), reflect.StructField{})
	for _, form := range client.Forms() {
		visit(form.Type, reflect.StructField{})
	}
}

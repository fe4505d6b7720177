package manifest_test

import (
	"encoding/json"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/server/client"
)

func TestQualify(t *testing.T) {
	t.Parallel()

	for _, row := range []struct{ kind, spec, want string }{
		{"intention", `{"source":"web","destination":"api"}`, `{"source":"ns/web","destination":"ns/api"}`},
		{"intention", `{"source":"*","destination":"shop/api"}`, ""},
		{"intention", `{"source":"label:pci","destination":"*"}`, ""},
		{"intention", `{"source":"dc2:web","destination":"shop/*"}`, ""},
		{"node", `{"name":"a","services":["web","*","shop/*"]}`, `{"name":"a","services":["ns/web","*","shop/*"]}`},
		{"export", `{"name":"*","to":["dc2"]}`, `{"name":"*","to":["dc2"],"namespace":"ns"}`},
		{"service", `{"namespace":"shop","name":"api"}`, ""},
		{"adoption", `{"namespace":"shop","name":"api","gateways":["edge"]}`, ""},
		{"join_rule", `{"namespace":"shop","services":["web"]}`, ""},
		{"policy", `{"name":"p","rules":[{"name":"web"}]}`, ""},
	} {
		want := row.want
		if want == "" {
			want = row.spec
		}

		if got := string(manifest.Qualify(row.kind, []byte(row.spec), "ns")); got != want {
			t.Errorf("%s %s: got %s, want %s", row.kind, row.spec, got, want)
		}
	}
}

// A field that Qualify doesn't know would keep referring to the default namespace under -n.
func TestQualifyKnowsEveryServiceField(t *testing.T) {
	t.Parallel()

	for _, form := range client.Forms() {
		fields := 0

		for _, spec := range serviceFields(form.Type) {
			fields++

			raw, err := json.Marshal(spec)
			if err != nil {
				t.Fatal(err)
			}

			if got := string(manifest.Qualify(string(form.Kind), raw, "ns")); !strings.Contains(got, `"ns/web"`) {
				t.Errorf("%s: nameFields lacks the field in %s", form.Kind, raw)
			}
		}

		inNamespace := strings.Contains(string(manifest.Qualify(string(form.Kind), []byte("{}"), "ns")), "namespace")
		if want := len(form.Kind.Parts()) == 2; inNamespace != want {
			t.Errorf("%s: gets a namespace: %t, want %t", form.Kind, inNamespace, want)
		}

		if form.Kind == client.KindRoute && fields == 0 {
			t.Error("the test finds no fields")
		}
	}
}

// serviceFields returns one JSON value for each field under a type whose name suggests a service. That field is set to "web".
func serviceFields(of reflect.Type) (values []any) {
	if of.Kind() == reflect.Pointer || of.Kind() == reflect.Slice {
		return serviceFields(of.Elem()) // Qualify treats a list like its element
	}
	if of.Kind() != reflect.Struct {
		return nil
	}

	likely := []string{"service", "services", "source", "sources", "destination", "gateway", "override_from"}

	for field := range of.Fields() {
		name, _, _ := strings.Cut(field.Tag.Get("json"), ",")
		isText := field.Type.Kind() == reflect.String || field.Type.Kind() == reflect.Slice && field.Type.Elem().Kind() == reflect.String

		switch {
		case field.Anonymous:
			values = append(values, serviceFields(field.Type)...)
		case name == "" || name == "-":
		case isText && slices.Contains(likely, name):
			values = append(values, map[string]any{name: "web"})
		default:
			for _, inner := range serviceFields(field.Type) {
				values = append(values, map[string]any{name: inner})
			}
		}
	}

	return values
}

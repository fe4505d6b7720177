package envoy

import (
	"encoding/json"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy"
)

// TestEveryFieldIsAccountedFor fails for a new field of the plan, except for a route condition, which is unsupported by default.
func TestEveryFieldIsAccountedFor(t *testing.T) {
	t.Parallel()
	seen := map[string]bool{}
	var walk func(reflect.Type)
	walk = func(of reflect.Type) {
		if slices.Contains([]reflect.Kind{reflect.Pointer, reflect.Slice, reflect.Map}, of.Kind()) {
			walk(of.Elem())
		}
		if of.Kind() != reflect.Struct || seen[of.String()] {
			return
		}
		seen[of.String()] = true
		known := accounted()[of.String()]
		for f := range of.Fields() {
			if slices.Contains(known, f.Name) {
				walk(f.Type)
			} else if !slices.Contains(known, f.Name+"!") && of != reflect.TypeFor[traffic.Match]() {
				t.Errorf("Envoy denies wherever %s.%s is set: decide what it should do, and add the field to proxy/envoy/fields.go", of, f.Name)
			}
		}
		for _, name := range known {
			if _, ok := of.FieldByName(strings.TrimSuffix(name, "!")); !ok {
				t.Errorf("%s has no field %s", of, name)
			}
		}
	}
	walk(reflect.TypeFor[proxy.Config]())
	for name := range accounted() {
		if !seen[name] {
			t.Errorf("no plan has a %s", name)
		}
	}
}

func TestUnknownFieldsAreFound(t *testing.T) {
	t.Parallel()
	type future struct{ Allow bool }
	if got := unknownField([]map[string]*future{{"a": nil, "b": {}}}); got != "" {
		t.Errorf("a field that is not set: %q", got)
	}
	r := reducer{}
	if r.knows("port", []map[string]*future{{"a": {Allow: true}}}) || len(r.gaps) != 1 || !strings.Contains(r.gaps[0].What, "envoy.future.Allow") {
		t.Errorf("a field that is set: %v", r.gaps)
	}
}

func TestBootstrapQuotes(t *testing.T) {
	t.Parallel()
	for _, admin := range []string{"", `/run/"a"`} {
		if text := Bootstrap("vm-a", `/run/100%"\.sock`, admin); !json.Valid([]byte(text)) || strings.Contains(text, `"admin"`) != (admin != "") {
			t.Errorf("with the admin socket %q:\n%s", admin, text)
		}
	}
}

func TestDrainTime(t *testing.T) {
	t.Parallel()
	for want, args := range map[time.Duration][]string{
		600 * time.Second: {"envoy", "--concurrency", "2"}, 2 * time.Second: {"envoy", "--drain-time-s", "2"}, 3 * time.Second: {"envoy", "--drain-time-s 3"},
	} {
		if got := DrainTime(args); got != want {
			t.Errorf("%q: %s, want %s", args, got, want)
		}
	}
}

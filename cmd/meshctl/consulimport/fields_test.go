package consulimport_test

import (
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	gocmp "github.com/google/go-cmp/cmp"
	"github.com/hashicorp/consul/api"
	"github.com/rogpeppe/go-internal/txtar"

	"github.com/meshd/meshd/cmd/meshctl/consulimport"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/tests/interop/consultest"
)

type jsonObject = map[string]any

// unknownKey stands for a key that a later Consul version adds. It is tried in every object.
const unknownKey = "NotYetInvented"

// TestEveryFieldIsAccountedFor sets each field of Consul's API types, and each key of its files, and observes what
// the import does. A field that changes neither the output nor the verdict needs a reason, either in reviewed.go or
// under "ignored" in fields.data. A new field changes fields.list, so someone has to review it.
func TestEveryFieldIsAccountedFor(t *testing.T) {
	t.Parallel()

	data := readFieldData(t)

	var list strings.Builder

	for _, root := range fieldRoots(t) {
		walker := fieldWalker{t: t, data: data, root: root, list: &list, baselines: map[string]observation{}}
		walker.walk(root.name, root.typ, func(o jsonObject) jsonObject { return o }, nil)
	}

	for key := range data.ignored {
		if !data.used[key] {
			t.Errorf("fields.data has a reason for %s, which is not ignored", key)
		}
	}

	const path = "testdata/fields.list"
	if *update {
		consultest.Check(t, os.WriteFile(path, []byte(list.String()), 0o600))
	}

	want, _ := os.ReadFile(path)
	if diff := gocmp.Diff(strings.Split(string(want), "\n"), strings.Split(list.String(), "\n")); diff != "" {
		t.Errorf("review these fields, and run the test with -update (-want +got):\n%s", diff)
	}
}

// A fieldRoot is a type of document.
type fieldRoot struct {
	name string
	typ  reflect.Type
	// read returns an input that contains the document.
	read func(t *testing.T, document jsonObject) (*consulimport.Input, error)
}

// AgentFile stands for an agent's configuration, whose keys are in fields.data.
type AgentFile struct{}

func fieldRoots(t *testing.T) []fieldRoot {
	t.Helper()

	roots := []fieldRoot{
		{"agent", reflect.TypeFor[AgentFile](), inFile("%s")},
		{"service", reflect.TypeFor[api.AgentServiceRegistration](), inFile(`{"service": %s}`)},
		{"check", reflect.TypeFor[api.AgentCheckRegistration](), inFile(`{"check": %s}`)},
		{"intention", reflect.TypeFor[api.Intention](), inFile("%s")},
		{"query", reflect.TypeFor[api.PreparedQueryDefinition](), inFile("%s")},
		{"registration", reflect.TypeFor[api.CatalogRegistration](), inFile("%s")},
		{"policy", reflect.TypeFor[api.ACLPolicy](), inFile("%s")},
		{"role", reflect.TypeFor[api.ACLRole](), inFile("%s")},
		{"catalog-node", reflect.TypeFor[api.Node](), inCatalog("/v1/catalog/nodes", "[%s]")},
		{"catalog-service", reflect.TypeFor[api.AgentService](), inCatalog("/v1/catalog/node-services/n", `{"Services": [%s]}`)},
		{"catalog-sidecar", reflect.TypeFor[api.AgentService](), inCatalog("/v1/catalog/node-services/n",
			`{"Services": [{"ID": "db", "Service": "db", "Port": 82}, %s]}`)},
		{"catalog-check", reflect.TypeFor[api.HealthCheck](), inCatalog("/v1/health/state/any", "[%s]")},
	}

	for _, kind := range configEntryKinds(t) {
		entry, err := api.MakeConfigEntry(kind, "")
		consultest.Check(t, err)

		read := func(t *testing.T, document jsonObject) (*consulimport.Input, error) {
			t.Helper()
			return inFile("%s")(t, merged(jsonObject{"Kind": kind, "Name": "web"}, document))
		}
		roots = append(roots, fieldRoot{kind, reflect.TypeOf(entry).Elem(), read})
	}

	return roots
}

// configEntryKinds returns the kinds that consul/api can make. Reflection can't list constants, so it reads the source.
func configEntryKinds(t *testing.T) (kinds []string) {
	t.Helper()

	directory, err := exec.Command("go", "list", "-m", "-f", "{{.Dir}}", "github.com/hashicorp/consul/api").Output()
	consultest.Check(t, err)

	paths, err := filepath.Glob(filepath.Join(strings.TrimSpace(string(directory)), "config_entry*.go"))
	consultest.Check(t, err)

	constant := regexp.MustCompile(`= "([a-z-]+)"`)

	for _, path := range paths {
		source, err := os.ReadFile(path)
		consultest.Check(t, err)

		for _, match := range constant.FindAllStringSubmatch(string(source), -1) {
			if _, err := api.MakeConfigEntry(match[1], ""); err == nil {
				kinds = append(kinds, match[1])
			}
		}
	}

	return slices.Compact(slices.Sorted(slices.Values(kinds)))
}

// neighbors gives the settings something to act on.
const neighbors = `{"node_name": "n", "services": [
	{"name": "api", "port": 80, "connect": {"sidecar_service": {}}},
	{"name": "web", "port": 81, "connect": {"sidecar_service": {"proxy": {"upstreams": [
		{"destination_name": "api", "local_bind_port": 9000}]}}}}]}
	{"Kind": "service-resolver", "Name": "api", "Subsets": {"x": {"Filter": "x in Service.Tags"}}}`

func inFile(format string) func(*testing.T, jsonObject) (*consulimport.Input, error) {
	return func(t *testing.T, document jsonObject) (*consulimport.Input, error) {
		t.Helper()

		directory := t.TempDir()
		defer func() { consultest.Check(t, os.RemoveAll(directory)) }()

		path := filepath.Join(directory, "n", "consul.json")
		consultest.Check(t, os.Mkdir(filepath.Dir(path), 0o700))
		consultest.Check(t, os.WriteFile(path, fmt.Appendf([]byte(neighbors), format, encoded(t, document)), 0o600))

		return consulimport.ReadFiles(path)
	}
}

func inCatalog(path, format string) func(*testing.T, jsonObject) (*consulimport.Input, error) {
	return func(t *testing.T, document jsonObject) (*consulimport.Input, error) {
		t.Helper()

		responses := map[string]string{
			"/v1/agent/self":              `{"DebugConfig": {"ACLsEnabled": false}, "Config": {"Datacenter": "dc1"}}`,
			"/v1/catalog/nodes":           `[{"Node": "n"}]`,
			"/v1/catalog/node-services/n": `{"Services": [{"ID": "db", "Service": "db", "Port": 82}]}`,
		}
		responses[path] = fmt.Sprintf(format, encoded(t, document))

		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			_, _ = w.Write([]byte(cmp.Or(responses[r.URL.Path], "null")))
		}))
		defer server.Close()

		return consulimport.Fetch(t.Context(), consul.Connection{Address: server.URL})
	}
}

func encoded(t *testing.T, value any) string {
	t.Helper()

	data, err := json.Marshal(value)
	consultest.Check(t, err)

	return string(data)
}

// merged returns a copy of base with a JSON merge patch applied.
func merged(base, patch jsonObject) jsonObject {
	result := jsonObject{}
	maps.Copy(result, base)

	for key, value := range patch {
		inner, isObject := value.(jsonObject)
		earlier, _ := result[key].(jsonObject)

		switch {
		case value == nil:
			delete(result, key)
		case isObject:
			result[key] = merged(earlier, inner)
		default:
			result[key] = value
		}
	}

	return result
}

// fieldData is the contents of fields.data, which describes its sections.
type fieldData struct {
	minimal, patches map[string]jsonObject
	// keys has the patches for the keys that only files have, by type and key.
	keys    map[string]map[string]jsonObject
	ignored map[string]string
	used    map[string]bool
}

func readFieldData(t *testing.T) fieldData {
	t.Helper()

	archive, err := txtar.ParseFile("testdata/fields.data")
	consultest.Check(t, err)

	data := fieldData{
		minimal: map[string]jsonObject{}, patches: map[string]jsonObject{}, keys: map[string]map[string]jsonObject{},
		ignored: map[string]string{}, used: map[string]bool{},
	}

	for _, section := range archive.Files {
		for line := range strings.Lines(string(section.Data)) {
			names, text, _ := strings.Cut(strings.TrimSpace(line), ": ")

			for name := range strings.FieldsSeq(names) {
				data.add(t, section.Name, name, text)
			}
		}
	}

	return data
}

func (data fieldData) add(t *testing.T, section, name, text string) {
	t.Helper()

	if section == "ignored" {
		data.ignored[name] = text
		return
	}

	var value any
	if err := json.Unmarshal([]byte(text), &value); err != nil {
		t.Fatalf("fields.data: %s: %v", name, err)
	}

	switch section {
	case "minimal":
		data.minimal[name], _ = value.(jsonObject)
	case "values":
		data.patches[name] = jsonObject{name[strings.LastIndex(name, ".")+1:]: value}
	case "patches":
		data.patches[name], _ = value.(jsonObject)
	default:
		for _, key := range slices.Backward(strings.Split(name, ".")) {
			value = jsonObject{key: value}
		}

		for typeName := range strings.FieldsSeq(strings.TrimPrefix(section, "keys ")) {
			if data.keys[typeName] == nil {
				data.keys[typeName] = map[string]jsonObject{}
			}

			data.keys[typeName][name], _ = value.(jsonObject)
		}
	}
}

type fieldWalker struct {
	t    *testing.T
	data fieldData
	root fieldRoot
	list *strings.Builder
	// baselines are keyed by document.
	baselines map[string]observation
}

// walk tries the fields of a struct. enclose returns the document that has a value of the struct at path.
func (w fieldWalker) walk(path string, typ reflect.Type, enclose func(jsonObject) jsonObject, outer []reflect.Type) {
	minimal, special := w.data.minimal[path]
	if !special {
		minimal = w.data.minimal[typ.Name()]
	}

	try := func(key string, patch jsonObject) {
		baseline := merged(minimal, w.data.minimal[typ.Name()+"."+key])
		class := w.classify(enclose(baseline), enclose(merged(baseline, patch)))

		if class == "" {
			class = "ignored: " + w.reason(path+"."+key, typ.Name()+"."+key)
		}

		fmt.Fprintf(w.list, "%s.%s: %s\n", path, key, class)
	}

	for _, field := range reflect.VisibleFields(typ) {
		tag, _, _ := strings.Cut(field.Tag.Get("json"), ",")
		if field.Anonymous || !field.IsExported() || tag == "-" {
			continue
		}

		key := cmp.Or(tag, field.Name)
		inner, wrap := structOf(field.Type)

		switch patch, given := w.data.patches[typ.Name()+"."+key]; {
		case w.data.patches[path+"."+key] != nil:
			try(key, w.data.patches[path+"."+key])
		case given:
			try(key, patch)
		case inner == nil:
			try(key, jsonObject{key: exampleOf(field.Type)})
		case !slices.Contains(outer, typ) || !slices.Contains(outer, inner): // a sidecar can't have a sidecar
			parent := merged(merged(minimal, w.data.minimal[typ.Name()+"."+key]), jsonObject{key: nil})
			encloseField := func(o jsonObject) jsonObject { return enclose(merged(parent, jsonObject{key: wrap(o)})) }

			w.walk(path+"."+key, inner, encloseField, append(slices.Clip(outer), typ))
		}
	}

	for _, key := range slices.Sorted(maps.Keys(w.data.keys[typ.Name()])) {
		try(key, w.data.keys[typ.Name()][key])
	}

	try(unknownKey, jsonObject{unknownKey: "x"})
}

// structOf returns the struct that a type is or contains, if any, and a function that wraps a value of that struct.
func structOf(typ reflect.Type) (reflect.Type, func(any) any) {
	switch typ.Kind() {
	case reflect.Struct:
		if typ == reflect.TypeFor[time.Time]() {
			return nil, nil
		}

		return typ, func(value any) any { return value }
	case reflect.Pointer:
		return structOf(typ.Elem())
	case reflect.Slice:
		inner, wrap := structOf(typ.Elem())
		return inner, func(value any) any { return []any{wrap(value)} }
	case reflect.Map:
		inner, wrap := structOf(typ.Elem())
		return inner, func(value any) any { return jsonObject{"x": wrap(value)} }
	default:
		return nil, nil
	}
}

func exampleOf(typ reflect.Type) any {
	switch kind := typ.Kind(); {
	case kind == reflect.Pointer:
		return exampleOf(typ.Elem())
	case strings.HasSuffix(typ.Name(), "Duration"):
		return "7s"
	case kind == reflect.Struct:
		return "2020-01-01T00:00:00Z"
	case kind == reflect.Slice:
		return []any{exampleOf(typ.Elem())}
	case kind == reflect.Map:
		return jsonObject{"x": exampleOf(typ.Elem())}
	case kind == reflect.Bool:
		return true
	case kind == reflect.String || kind == reflect.Interface:
		return "x"
	default:
		return 7
	}
}

// reason returns why a field may be ignored without a note. It is listed by its path, type or name, or as PATH.* for
// everything below a path.
func (w fieldWalker) reason(path, typed string) string {
	_, name, _ := strings.Cut(typed, ".")
	keys := []string{path, typed, "*." + name}

	for parent := path; strings.Contains(parent, "."); {
		parent = parent[:strings.LastIndex(parent, ".")]
		keys = append(keys, parent+".*")
	}

	for _, key := range keys {
		if reason, ok := w.data.ignored[key]; ok {
			w.data.used[key] = true
			return reason
		}
	}

	w.t.Errorf("%s (%s) is silently ignored: convert it, report it, or say why it can't change an outcome", path, typed)

	return "no reason"
}

// An observation is what an import does with a document.
type observation struct {
	err error
	// output is the manifests, service files and agent settings, and reviewed are the notes about harmless settings.
	output                        string
	differences, unsafe, reviewed []string
}

func (w fieldWalker) observe(document jsonObject) (seen observation) {
	in, err := w.root.read(w.t, document)
	if err != nil {
		return observation{err: err}
	}

	if w.root.name != "agent" { // an agent's file has its own
		in.DefaultPolicy, in.Datacenter = intentions.Allow, "dc1"
	}

	result, err := consulimport.Translate(in)
	if err != nil {
		return observation{err: err}
	}

	verdict := verified(w.t, result)
	for _, d := range verdict.Named() {
		seen.differences = append(seen.differences, d.Name)
	}

	for _, d := range verdict.Unsafe() {
		seen.unsafe = append(seen.unsafe, d.Name)
	}

	for _, n := range result.Notes {
		if n.Harmless {
			seen.reviewed = append(seen.reviewed, n.Field+"\n"+strings.TrimPrefix(n.Text, "not translated: "))
		}
	}

	seen.output = encoded(w.t, []any{consulimport.Specs(result.Resources), result.Definitions, result.NodeChecks, result.Requirements()})

	return seen
}

// classify compares the imports of a document without and with a field. It returns "" if they are the same.
func (w fieldWalker) classify(without, with jsonObject) string {
	key := encoded(w.t, without)
	if _, known := w.baselines[key]; !known {
		w.baselines[key] = w.observe(without)
	}

	before, after := w.baselines[key], w.observe(with)
	if err := cmp.Or(before.err, after.err); err != nil {
		w.t.Errorf("%s: %v\nadd valid values to fields.data", encoded(w.t, with), err)
		return "invalid"
	}

	added := func(before, after []string) string {
		return cmp.Or(slices.DeleteFunc(after, func(text string) bool { return slices.Contains(before, text) })...)
	}
	difference, note := added(before.differences, after.differences), added(before.reviewed, after.reviewed)

	switch unsafe := added(before.unsafe, after.unsafe); {
	case unsafe != "":
		kind, _, _ := strings.Cut(unsafe, ":")
		return "prevents the output (" + kind + ")"
	case difference != "":
		kind, _, _ := strings.Cut(difference, ":")
		return "prevents a match (" + kind + ")"
	case before.output != after.output:
		return "converted"
	case note != "":
		_, reason, _ := strings.Cut(note, "\n")
		return "reviewed: " + reason
	default:
		return ""
	}
}

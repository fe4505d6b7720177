package manifest_test

import (
	"bytes"
	"encoding/binary"
	"errors"
	"strings"
	"testing"
	"unicode/utf16"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/cmd/meshctl/resource"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/tests/testutil/check"
)

// TestFormatsAgree holds the three formats to one meaning.
func TestFormatsAgree(t *testing.T) {
	t.Parallel()
	want := []manifest.Resource{
		{Kind: "node", Name: "vm-1", Value: catalog.Node{Name: "vm-1", Services: []string{"web"}, Labels: map[string]string{"zone": "b"}}},
		{Kind: "intention", Name: "web → api", Value: intentions.Intention{
			Source: "web", Destination: "api",
			Rules: []intentions.Rule{{Action: intentions.Allow, Methods: []string{"GET"}, PathPrefix: "/v1/"}},
		}},
	}
	for name, text := range map[string]string{
		"a.hcl": `node "vm-1" {
  services = ["web"]
  labels   = { zone = "b" }
}
intention "web" "api" { rules = [{ action = "allow", methods = ["GET"], path_prefix = "/v1/" }] }`,
		"a.yaml": "kind: node\nname: vm-1\nservices: [web]\nlabels: {zone: b}\n---\n" +
			"kind: intention\nsource: web\ndestination: api\nrules:\n- {action: allow, methods: [GET], path_prefix: /v1/}\n",
		"a.yml": "{kind: node, name: vm-1, services: [web], labels: {zone: b}}\n---\n" +
			"{kind: intention, source: web, destination: api, rules: [{action: allow, methods: [GET], path_prefix: /v1/}]}\n",
		"a.json": `[{"kind":"node","name":"vm-1","services":["web"],"labels":{"zone":"b"}},
{"kind":"intention","source":"web","destination":"api","rules":[{"action":"allow","methods":["GET"],"path_prefix":"/v1/"}]}]`,
	} {
		got, err := manifest.Load(name, []byte(text), resource.Kinds())
		if err != nil {
			t.Errorf("%s: %v", name, err)
			continue
		}
		if diff := cmp.Diff(want, got, cmpopts.IgnoreFields(manifest.Resource{}, "JSON"), cmpopts.IgnoreUnexported(manifest.Resource{})); diff != "" {
			t.Errorf("%s (-want +got):\n%s", name, diff)
		}
	}
}

// TestAsSaved reads files as editors, Windows and other programs leave them: what can
// only mean one thing is read, and the rest is told what to do.
func TestAsSaved(t *testing.T) {
	t.Parallel()
	texts := map[string]string{
		"hcl":  "service \"web\" {\n  port = 80\n}\n",
		"yaml": "name: web\nport: 80\n",
		"json": "{\"name\": \"web\",\n \"port\": 80}\n",
	}
	utf16With := func(order binary.ByteOrder, text string) string {
		var b strings.Builder
		for _, unit := range utf16.Encode([]rune(text)) {
			_ = binary.Write(&b, order, unit)
		}
		return b.String()
	}
	for ext, text := range texts {
		for name, row := range map[string]struct{ file, text, err string }{
			"byte order mark":     {"web." + ext, "\ufeff" + text, ""},
			"lines of Windows":    {"web." + ext, strings.ReplaceAll(text, "\n", "\r\n"), ""},
			"name of Windows":     {"WEB." + strings.ToUpper(ext), text, ""},
			"UTF-16":              {"web." + ext, utf16With(binary.LittleEndian, "\ufeff"+strings.ReplaceAll(text, "\n", "\r\n")), ""},
			"UTF-16, big endian":  {"web." + ext, utf16With(binary.BigEndian, "\ufeff"+strings.ReplaceAll(text, "\n", "\r\n")), ""},
			"UTF-16 without mark": {"web." + ext, utf16With(binary.LittleEndian, text), "as UTF-16 without a byte order mark does: save it as UTF-8"},
			"Latin-1":             {"web." + ext, strings.Replace(text, "80", "80\n\xe9", 1), "is not valid UTF-8: save it as UTF-8"},
			"hidden ending":       {"web." + ext + ".txt", text, ": the file extension determines the format: rename it to web." + ext},
			"mistyped ending":     {"web.ymal", text, "rename it to web.yaml"},
			"another ending":      {"web.conf", text, ": the file extension determines the format: rename it to web.hcl, web.yaml or web.json, depending on its format"},
		} {
			if !manifest.ShouldRead(row.file) {
				t.Errorf("%s: %s is not listed", name, row.file)
			}
			got, err := manifest.Definitions(row.file, []byte(row.text))
			if row.err != "" {
				if err == nil || !strings.HasSuffix(err.Error(), row.err) {
					t.Errorf("%s, %s: %v, want %s", name, ext, err, row.err)
				}
				continue
			}
			if err != nil || len(got) != 1 || got[0].Name != "web" || got[0].Port != 80 {
				t.Errorf("%s, %s: %+v, %v", name, ext, got, err)
			}
		}
	}
	for _, text := range []string{"\ufeffport = 80\r\n", utf16With(binary.LittleEndian, "\ufeffport = 80\r\n")} {
		var config struct {
			Port int `json:"port"`
		}
		if err := manifest.DecodeConfig("agent.hcl", []byte(text), &config); err != nil || config.Port != 80 {
			t.Errorf("configuration %q: %+v, %v", text, config, err)
		}
	}
	for _, name := range []string{"README.txt", "web.hcl.bak", "web.hcl~", "web.yaml.rpmsave", "web.json.dpkg-old", ".conf", "web"} {
		if manifest.ShouldRead(name) {
			t.Errorf("%s is listed", name)
		}
	}
}

func TestMistyped(t *testing.T) {
	t.Parallel()

	for right, extensions := range map[string][]string{
		"web.yaml": {"ymal", "yalm", "yam", "yamll", "ayml", "yaml ", "YMAL"},
		"web.yml":  {"ylm", "yml "},
		"web.hcl":  {"hlc", "chl", "hc", "hcll", "hcl "},
		"web.json": {"jsno", "josn", "jsn", "jso", "jason", "json "},
		"": {
			"yaml", "yml", "HCL", "json", "", "xml", "toml", "html", "haml", "xaml", "eml", "ml", "tcl", "acl", "cl", "hql",
			"h", "js", "bson", "jsonl", "jsonc", "json5", "hcl2", "hcl~", "yml~",
		},
	} {
		for _, extension := range extensions {
			if got := manifest.Mistyped("web." + extension); got != right {
				t.Errorf("Mistyped(%q) = %q, want %q", "web."+extension, got, right)
			}
		}
	}
}

func TestTab(t *testing.T) {
	t.Parallel()
	for _, text := range []string{"name: web\nchecks:\n\t- name: a\n", "name: web\nmeta:\n\ta: b\n"} {
		_, err := manifest.Definitions("web.yaml", []byte(text))
		if want := "web.yaml:3: invalid YAML: the line is indented with a tab, but only spaces are allowed"; err == nil || err.Error() != want {
			t.Errorf("%q: %v", text, err)
		}
	}
}

// TestWrapped: files of Consul name the kind around the resource.
func TestWrapped(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]int{
		`{"service": {"name": "web", "port": 80, "tags": ["a"]}}`:                  1,
		`{"services": [{"name": "web", "port": 80}, {"name": "api", "port": 81}]}`: 2,
	} {
		if got, err := manifest.Definitions("web.json", []byte(text)); err != nil || len(got) != want || got[0].Name != "web" || got[0].Port != 80 {
			t.Errorf("%s: %+v, %v", text, got, err)
		}
	}
	_, err := manifest.Definitions("web.json", []byte("{\"service\": {\n\"name\": \"web\",\n\"check\": {}}}"))
	if want := `web.json:3: check: no such field (did you mean "checks"?)`; err == nil || err.Error() != want {
		t.Errorf("%v, want %s", err, want)
	}
	got, err := manifest.Load("a.yaml", []byte("node:\n  name: vm-1\n"), resource.Kinds())
	if err != nil || len(got) != 1 || got[0].Name != "vm-1" {
		t.Errorf("%+v, %v", got, err)
	}
}

func TestLimits(t *testing.T) {
	t.Parallel()
	long := bytes.Repeat([]byte("#"), manifest.MaxSize+1)
	for _, name := range []string{"a.hcl", "a.yaml", "a.json"} {
		if _, err := manifest.Load(name, long, resource.Kinds()); !errors.Is(err, manifest.ErrInvalid) {
			t.Errorf("%s: %d bytes: got %v, want ErrInvalid", name, len(long), err)
		}
		if _, err := manifest.Load(name, long[:manifest.MaxSize], resource.Kinds()); err != nil && name != "a.json" {
			t.Errorf("%s: %d bytes: %v", name, manifest.MaxSize, err)
		}
		// What is deep must be refused before something recursive reads it.
		for _, open := range []string{"[", "{a:", "(", "{a={", "- ", "!", "-", "\"${", "a ? ", "[{"} {
			text := strings.Repeat(open, check.Quick(16<<10, manifest.MaxSize-16)/len(open))
			if name == "a.hcl" {
				text = "x = " + text // where a value is wanted
			}
			if _, err := manifest.Load(name, []byte(text), resource.Kinds()); !errors.Is(err, manifest.ErrInvalid) {
				t.Errorf("%s: many of %q: got %v, want ErrInvalid", name, open, err)
			}
		}
	}
}

func TestAt(t *testing.T) {
	t.Parallel()
	text := []byte("name: web\nport: 80\nmeta:\n  a.b: c\ntags:\n- x\n- y\n")
	for path, want := range map[string]int{
		"name": 1, "port": 2, "meta": 3, "meta.a.b": 4, "meta.x": 3, "tags[0]": 6, "tags[1].x[3]": 7, "absent": 1, "": 1,
	} {
		if got := manifest.Locate("web.yaml", text, 0, &catalog.FieldError{Field: path}); got.Line != want {
			t.Errorf("%q is in line %d, want %d", path, got.Line, want)
		}
	}
}

func FuzzHCL(f *testing.F)  { fuzz(f, "x.hcl") }
func FuzzYAML(f *testing.F) { fuzz(f, "x.yaml") }
func FuzzJSON(f *testing.F) { fuzz(f, "x.json") }

// fuzz reads a file in every way. Resources that can be read are written as YAML and
// must be read back as the same.
func fuzz(f *testing.F, name string) {
	f.Helper()
	for _, seed := range []string{
		"intention \"web\" \"api\" {\n  action = \"allow\"\n reason = \"$${x} \\\\d\"\n}\nnode \"a\" { labels = { a = \"1\" } }",
		"service \"web\" {\n port = 1\n check \"a\" {\n ttl = \"1s\"\n }\n upstream \"b\" { local_port = 2 }\n}",
		"node \"a\" {\n services = <<X\nweb\nX\n}\n",
		"{kind: intention, source: web, destination: api, action: allow, reason: 'no', expires: 2030-01-01T00:00:00Z}\n---\nkind: node\nname: '1'\n",
		"kind: service\nname: a\nports: [{name: b, protocol: tcp}]\nowner: |\n  x\n",
		`[{"kind":"node","name":"a","services":["*"],"labels":{"a":"\u00e9\ud83d\ude00","b":"0x1","c":"~"}}]`,
		`{"kind":"intention","source":"spiffe://a.b/*","destination":"ns/*","rules":[{"action":"deny","headers":[{"name":"a","present":true,"invert":true}]}]}`,
	} {
		f.Add([]byte(seed))
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		if _, err := manifest.Definitions(name, data); err != nil && !errors.Is(err, manifest.ErrInvalid) {
			t.Errorf("Definitions: %v is no ErrInvalid", err)
		}
		if err := manifest.DecodeConfig(name, data, &config{}); err != nil && !errors.Is(err, manifest.ErrInvalid) {
			t.Errorf("DecodeConfig: %v is no ErrInvalid", err)
		}
		rs, err := manifest.Load(name, data, resource.Kinds())
		if err != nil {
			if !errors.Is(err, manifest.ErrInvalid) {
				t.Errorf("Load: %v is no ErrInvalid", err)
			}
			return
		}
		text, err := encode(rs)
		if err != nil {
			t.Fatal(err)
		}
		again, err := manifest.Load("again.yaml", text, resource.Kinds())
		if err != nil {
			t.Fatalf("reading back: %v\n%s", err, text)
		}
		if diff := cmp.Diff(rs, again, cmpopts.IgnoreFields(manifest.Resource{}, "JSON"), cmpopts.IgnoreUnexported(manifest.Resource{}), cmpopts.EquateEmpty()); diff != "" {
			t.Fatalf("read back (-want +got):\n%s\n%s", diff, text)
		}
	})
}

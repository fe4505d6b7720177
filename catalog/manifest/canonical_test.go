package manifest_test

import (
	"reflect"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/catalog/gateway"
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestServiceFilesAcceptUnambiguousSpellings(t *testing.T) {
	t.Parallel()

	const canonical = `{"name": "web", "ports": [{"name": "main", "port": 8080, "protocol": "grpc"}],
		"upstreams": [{"service": "db", "local_port": 5432, "protocol": "tcp"}],
		"meta": {"protocol": "TCP", "port": "080"}}`
	want := check.Must(manifest.Definitions("a.json", []byte(canonical)))

	for file, text := range map[string]string{
		"a.json": strings.NewReplacer("8080", `"8080"`, "5432", `"5432"`, "grpc", "gRPC", "tcp", "TCP").Replace(canonical),
		"a.yaml": `
name: web
ports: [{name: main, port: "08080", protocol: GRPC}]
upstreams: [{service: db, local_port: '5432', protocol: Tcp}]
meta: {protocol: TCP, port: "080"}`,
		"a.hcl": `
service "web" {
  ports     = [{ name = "main", port = "8080", protocol = "gRPC" }]
  upstreams = [{ service = "db", local_port = "5432", protocol = "TCP" }]
  meta      = { protocol = "TCP", port = "080" }
}`,
	} {
		got, err := manifest.Definitions(file, []byte(text))
		check.NoError(t, err)

		if diff := cmp.Diff(check.Must(manifest.YAML(want)), check.Must(manifest.YAML(got))); diff != "" {
			t.Errorf("%s (-want +got):\n%s", file, diff)
		}
	}

	if meta := want[0].Meta; meta["protocol"] != "TCP" || meta["port"] != "080" {
		t.Errorf("the metadata changed to %v", meta)
	}
}

// The servers store a resource's JSON, so it must be canonical wherever it is accepted.
func TestResourceJSONIsCanonical(t *testing.T) {
	t.Parallel()

	const canonical = `{"name":"edge","listeners":[{"name":"web","port":80,"protocol":"http"}],` +
		`"sites":[{"name":"shop","hosts":["shop.example.com"],"service":"web"}]}`
	written := strings.NewReplacer("80", `"80"`, "http", "HTTP").Replace(canonical)

	of := reflect.TypeFor[gateway.Gateway]()
	kind := manifest.NewKind("gateway", manifest.Block{}, of, func(any) string { return "edge" })

	var guarded string
	kinds := manifest.Guarded([]manifest.Kind{kind}, func(_ string, spec []byte) error {
		guarded = string(spec)
		return nil
	})

	loaded := check.Must(manifest.Load("a.json", []byte(`{"kind":"gateway",`+written[1:]), kinds))
	rewritten, _ := manifest.CanonicalJSON([]byte(written), of)

	for _, got := range []string{string(loaded[0].JSON), guarded, string(rewritten)} {
		if got != canonical {
			t.Errorf("got %s, want %s", got, canonical)
		}
	}

	if manifest.DecodeJSON([]byte(written), new(gateway.Gateway)) == nil {
		t.Error("DecodeJSON accepted JSON that isn't canonical")
	}
}

func TestOtherSpellingsAreRejected(t *testing.T) {
	t.Parallel()

	for text, want := range map[string]string{
		`port: "http"`:                          "a.yaml:2: port: expected an integer",
		`port: ""`:                              "a.yaml:2: port: expected an integer",
		`port: "0x50"`:                          "a.yaml:2: port: expected an integer",
		`port: "-80"`:                           "a.yaml:2: port: invalid value -80",
		`port: "8.080"`:                         "a.yaml:2: port: expected an integer",
		`port: "80\n"`:                          "a.yaml:2: port: expected an integer",
		`port: "65536"`:                         "a.yaml:2: port: invalid value 65536",
		"external: true":                        "a.yaml:2: external: expected a quoted string",
		"upstreams: [{service: a, port: 80}]":   "port: expected a quoted string",
		"upstreams: [{local_socket_mode: 432}]": "local_socket_mode: expected a quoted string",
		"port: 80\nprotocol: TPC":               "a.yaml:3: protocol: ",
	} {
		_, err := manifest.Definitions("a.yaml", []byte("name: web\n"+text))
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want %s", text, err, want)
		}
	}
}

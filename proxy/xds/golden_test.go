package xds_test

import (
	"bytes"
	"encoding/json"
	"flag"
	"maps"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"go.yaml.in/yaml/v3"
	"google.golang.org/protobuf/encoding/protojson"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/envoy"
	"github.com/meshd/meshd/proxy/xds"
	"github.com/meshd/meshd/tests/testutil/check"
)

var update = flag.Bool("update", false, "write the golden files from the code")

// readPlan reads one of testdata, and gives it roots.
func readPlan(t *testing.T, file string, own, strange authority) (plan proxy.Config) {
	t.Helper()
	d := json.NewDecoder(bytes.NewReader(check.Must(os.ReadFile(file))))
	d.DisallowUnknownFields()
	if err := d.Decode(&plan); err != nil {
		t.Fatal(err)
	}
	plan.TrustDomain, plan.Bundle = domain, check.Must(ca.NewBundle(domain, own.root)).Merge(check.Must(ca.NewBundle(foreign, strange.root)))
	if strings.Contains(file, "revoked") {
		plan.Bundle = plan.Bundle.Revoke(ca.Hash{1})
	}
	if err := plan.Validate(); err != nil {
		t.Fatal(err)
	}
	return plan
}

// render writes resources as YAML, without what depends on keys. Each must pass the checks of Envoy's API.
func render(t *testing.T, all xds.Resources) string {
	t.Helper()
	var text bytes.Buffer
	random := regexp.MustCompile(`-----BEGIN [^"]*|"trust": *"\w+`)
	for _, kind := range slices.Sorted(maps.Keys(all)) {
		for _, name := range slices.Sorted(maps.Keys(all[kind])) {
			if m, ok := all[kind][name].(interface{ ValidateAll() error }); !ok || m.ValidateAll() != nil {
				t.Errorf("%s: %v", name, m.ValidateAll())
			}
			var tree any
			data := random.ReplaceAllFunc(check.Must(protojson.MarshalOptions{UseProtoNames: true}.Marshal(all[kind][name])), func(found []byte) []byte {
				return map[byte][]byte{'-': []byte("PEM"), '"': []byte(`"trust": "HASH`)}[found[0]]
			})
			if err := json.Unmarshal(data, &tree); err != nil {
				t.Fatal(err)
			}
			text.WriteString("--- # " + string(kind[strings.LastIndexByte(string(kind), '.')+1:]) + "\n")
			e := yaml.NewEncoder(&text)
			if e.SetIndent(2); e.Encode(tree) != nil {
				t.Fatalf("%s can't be written", name)
			}
		}
	}
	return text.String()
}

func TestGolden(t *testing.T) {
	t.Parallel()
	own, strange := newAuthority(domain), newAuthority(foreign)
	for _, file := range check.Must(filepath.Glob("testdata/*.json")) {
		t.Run(filepath.Base(file), func(t *testing.T) {
			t.Parallel()
			plan, got := readPlan(t, file, own, strange), ""
			_, gaps := envoy.Reduce(plan)
			for _, gap := range gaps {
				got += "# " + gap.Where + ": " + gap.What + "\n"
			}
			if strings.Contains(file, "proxyless") {
				got = render(t, check.Must(xds.TranslateGRPC(plan, service("web"))))
			} else {
				leaves := []*ca.Leaf{own.leaf(service("api")), own.leaf(service("web"))}
				got += render(t, check.Must(xds.Translate(xds.Input{
					Plan: plan, Leaves: leaves, Now: time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC), Addresses: []netip.Addr{netip.MustParseAddr("10.0.0.5")},
				})).Resources)
			}
			golden := strings.TrimSuffix(file, "json") + "golden"
			if *update && os.WriteFile(golden, []byte(got), 0o644) != nil {
				t.Fatal("can't write " + golden)
			}
			if diff := cmp.Diff(string(check.Must(os.ReadFile(golden))), got); diff != "" {
				t.Errorf("-%s +translation; if that is meant: go test ./proxy/xds -run Golden -update\n%s", golden, diff)
			}
		})
	}
}

package export_test

import (
	"fmt"
	"os/exec"
	"runtime"
	"slices"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/google/go-cmp/cmp"
	"github.com/hashicorp/hcl/v2/hclwrite"

	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/export"
)

const everything = `
namespace "shop" {}
node "vm-1" { labels = { "a.b" = "c", "for" = "no" } }
service "api" {
  namespace = "shop"
  port "http" { protocol = "http" }
}
intention "*" "shop/api" {
  rules   = [{ action = "deny", path_regex = "/v1/\\d+" }, { action = "allow", headers = [{ name = "x-team", exact = "$${a} %%{b}" }] }]
  reason  = "it's $(true) \"so\""
  expires = "2030-01-31T18:00:00Z"
}
service_policy "api" { subsets = { v1 = { version = "v1" } } }
route "api" { rules = [{ to = [{ subset = "v1", weight = 95 }, { weight = 5 }] }] }
`

func load(t *testing.T, name, text string) (resources []client.Resource, values []any) {
	t.Helper()
	all, err := manifest.Load(name, []byte(text), export.Kinds())
	if err != nil {
		t.Fatalf("%v in\n%s", err, text)
	}
	for _, r := range all {
		resources, values = append(resources, client.Resource{Kind: client.Kind(r.Kind), Spec: r.JSON}), append(values, r.Value)
	}
	return resources, values
}

// paste runs the command in a shell whose meshctl is a stand-in with the given body.
func paste(t *testing.T, body string, resources []client.Resource) string {
	t.Helper()
	command, err := export.Command(resources)
	if err != nil {
		t.Fatal(err)
	}
	out, err := exec.Command("sh", "-c", "meshctl() { "+body+"; }\n"+command).Output()
	if err != nil {
		t.Fatal(err)
	}
	return string(out)
}

func TestWhatIsWrittenReadsBack(t *testing.T) {
	t.Parallel()
	resources, want := load(t, "a.hcl", everything)
	hcl, err := export.HCL(resources)
	if err != nil {
		t.Fatal(err)
	}
	for name, text := range map[string]string{"b.hcl": hcl, "b.yaml": paste(t, "cat", resources)} {
		if _, got := load(t, name, text); !cmp.Equal(want, got) {
			t.Errorf("%s: %s", name, cmp.Diff(want, got))
		}
	}
}

func TestShortCommandLosesNothing(t *testing.T) {
	t.Parallel()
	for body, want := range map[string]string{
		`action = "deny"; reason = "it's $HOME"`:                                 "intention|deny|*|default/api|--reason|it's $HOME|",
		`rules = [{ action = "allow", methods = ["GET"], path_prefix = "/a/" }]`: "intention|allow|*|default/api|--http|GET /a/*|",
		`rules = [{ action = "deny", path = "/a" }, { action = "allow" }]`:       "apply|-f|-|",
		`rules = [{ action = "allow", upgrades = ["tcp"] }]`:                     "apply|-f|-|",
		`action = "allow"; expires = "2030-01-31T18:00:00Z"`:                     "apply|-f|-|",
	} {
		resources, _ := load(t, "a.hcl", "intention \"*\" \"api\" {\n"+strings.ReplaceAll(body, "; ", "\n")+"\n}")
		if got := paste(t, `printf '%s|' "$@"`, resources); got != want {
			t.Errorf("%s: %s, want %s", body, got, want)
		}
	}
}

func TestTerraformIsFormatted(t *testing.T) {
	t.Parallel()

	resources, _ := load(t, "a.hcl", everything)
	x := export.NewTerraform(true)
	for _, r := range slices.Concat(resources, resources) {
		if err := x.Add(r); err != nil {
			t.Fatal(err)
		}
	}

	if diff := cmp.Diff(string(hclwrite.Format(x.Bytes())), string(x.Bytes())); diff != "" {
		t.Errorf("terraform fmt would change it (-formatted +got):\n%s", diff)
	}
}

func TestTerraformDescribesAKindOnce(t *testing.T) {
	intention := client.Resource{Kind: client.KindIntention, Spec: []byte(`{"source":"web","destination":"api","action":"allow"}`)}
	add := func(x *export.Terraform) {
		if err := x.Add(intention); err != nil {
			t.Fatal(err)
		}
	}

	first := testing.AllocsPerRun(1, func() { add(export.NewTerraform(true)) })
	shared := export.NewTerraform(true)
	if next := testing.AllocsPerRun(1, func() { add(shared) }); next > first*3/4 {
		t.Errorf("the first resource of a kind takes %.0f allocations, and the next one %.0f", first, next)
	}
}

func TestTerraformKeepsOnlyItsText(t *testing.T) {
	heap := func() int {
		var m runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&m)
		return int(m.HeapAlloc)
	}
	before, x := heap(), export.NewTerraform(true)
	for i := range 500 {
		if err := x.Add(client.Resource{Kind: client.KindIntention, Spec: fmt.Appendf(nil, `{"source":"s%d","destination":"api","action":"allow"}`, i)}); err != nil {
			t.Fatal(err)
		}
	}
	if held, text := heap()-before, len(x.Bytes()); held > 10*text {
		t.Errorf("%d bytes are held for a text of %d", held, text)
	}
}

func TestFindRequiredProviders(t *testing.T) {
	t.Parallel()
	const aws = "terraform {\n  required_providers {\n    aws = {}\n  }\n}\n"
	for _, tc := range []struct {
		name, text     string
		found, hasMesh bool
	}{
		{"mesh.tf", string(export.NewTerraform(true).Module()), true, true},
		{"versions.tf", aws, true, false},
		{"versions.tofu", aws, true, false},
		{"main.tf.json", `{"terraform":{"required_providers":{"mesh":{}}}}`, true, true},
		{"comment.tf", "# required_providers {}\nterraform {}\n", false, false},
		{"broken.tf", "required_providers = {{{", false, false},
		{"broken.tf.json", `{"required_providers`, false, false},
		{"versions.tf.bak", aws, false, false},
		{".versions.tf", aws, false, false},
		{"child/versions.tf", aws, false, false},
	} {
		name, hasMesh := export.FindRequiredProviders(fstest.MapFS{tc.name: {Data: []byte(tc.text)}})
		if (name == tc.name) != tc.found || hasMesh != tc.hasMesh {
			t.Errorf("%s: got %q, %t; want found = %t, %t", tc.name, name, hasMesh, tc.found, tc.hasMesh)
		}
	}
}

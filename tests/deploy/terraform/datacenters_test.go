//go:build integration

package terraform_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/fault/cluster"
)

const datacenter = `
resource "mesh_peer" "dc2" {
  name       = "dc2"
  datacenter = true
}
resource "mesh_export" "all" {
  name = "*"
  to   = [mesh_peer.dc2.name]
}
`

// intentionBlocks returns a block for each source.
func intentionBlocks(action string, sources ...string) string {
	return fmt.Sprintf(`
resource "mesh_intention" %[1]q {
  for_each    = toset(["%[2]s"])
  source      = each.key
  destination = "api"
  action      = %[1]q
}
`, action, strings.Join(sources, `", "`))
}

func TestDatacenterDifferences(t *testing.T) {
	w := newWorkspace(t, cluster.New(t, cluster.Plan{Servers: 1}))
	w.write("peer.tf", datacenter+intentionBlocks("deny", "*"))

	// More pairs than Terraform has parallel slots.
	var pairs []string
	for i := range 15 {
		pairs = append(pairs, fmt.Sprintf("job%d", i), fmt.Sprintf("dc2:job%d", i))
	}

	for _, step := range []struct {
		name    string
		allowed []string
		warns   bool
	}{
		{"first apply", []string{"web", "dc2:web"}, false},
		{"create both sides", append([]string{"web", "dc2:web"}, pairs...), false},
		{"delete both sides", []string{"web", "dc2:web"}, false},
		{"create one side", []string{"web", "dc2:web", "batch"}, true},
		{"create the other side", []string{"web", "dc2:web", "batch", "dc2:batch"}, false},
		{"delete one side", []string{"web", "dc2:web", "batch"}, true},
	} {
		w.write("allow.tf", intentionBlocks("allow", step.allowed...))

		for _, args := range [][]string{{"plan", "-out=plan.bin"}, {"apply", "plan.bin"}} {
			out := strings.Join(strings.Fields(w.must(args...)), " ")

			warns := strings.Contains(out, "between datacenters")
			if warns != step.warns || warns && !strings.Contains(out, "meshctl intention align dc2:batch api") {
				t.Errorf("%s: terraform %s warns: %v, want %v\n%s", step.name, args[0], warns, step.warns, out)
			}
		}
	}
}

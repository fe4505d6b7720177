package terraform

import (
	"slices"
	"testing"

	"github.com/hashicorp/terraform-plugin-framework/path"

	"github.com/meshd/meshd/server/client"
)

// An empty limit shows in the plan, and stays a warning inside mesh_intentions.
func TestEmptyLimit(t *testing.T) {
	t.Parallel()
	form := client.Forms()[slices.IndexFunc(client.Forms(), func(f client.Form) bool { return f.Kind == client.KindIntention })]
	found := newKindResource(form).check(map[string]any{"source": "web", "destination": "api", "action": "allow", "ports": []any{}})
	if all := located(path.Root("intentions"), found); all.HasError() || all.WarningsCount() != 1 {
		t.Error(all)
	}
}

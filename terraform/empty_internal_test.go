package terraform

import (
	"slices"
	"testing"

	"github.com/meshd/meshd/server/client"
)

func TestEmptyLimitFailsThePlan(t *testing.T) {
	t.Parallel()

	form := client.Forms()[slices.IndexFunc(client.Forms(), func(f client.Form) bool { return f.Kind == client.KindIntention })]
	written, _ := newKindResource(form).object(map[string]any{"source": "web", "destination": "api", "action": "allow", "ports": []any{}})

	r := review{written: []object{written}}
	if r.checkWrites(t.Context()); !r.found.HasError() {
		t.Error("ports = [] was accepted")
	}
}

package doctor

import (
	"context"

	"github.com/meshd/meshd/server/client"
)

// danglingReferences warns about probable typos. A name that may just not be deployed yet is no problem, so only --verbose lists it.
func (r *report) danglingReferences(ctx context.Context, api *client.Client) {
	found, err := api.DanglingReferences(ctx)
	if err != nil {
		r.addUnobserved(client.FactWarn, "cannot check for dangling references: %v", err)
		return
	}

	mark := client.FactWarn

	for _, reference := range found.References {
		if reference.Pending {
			mark = client.FactOK // pending references come last, so any omitted ones are pending too
			r.addUnobserved(mark, "%s %s: %s", reference.Kind, reference.Name, reference.Problem)
		} else {
			r.add(mark, "%s %s: %s", reference.Kind, reference.Name, reference.Problem)
		}
	}

	if found.Omitted > 0 {
		r.addUnobserved(mark, "%d more dangling references are not listed", found.Omitted)
	}
}

package doctor

import (
	"context"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/server/client"
)

// intentionDifferences warns about callers whose access depends on their datacenter.
func (r *report) intentionDifferences(ctx context.Context, api *client.Client) {
	found, err := api.IntentionDifferences(ctx)
	if err != nil {
		r.addUnobserved(client.FactWarn, "cannot compare intentions across datacenters: %s", cli.FirstLine(err))
		return
	}

	for _, difference := range found.Differences {
		r.add(client.FactWarn, "%s", difference.Text)
	}

	if found.Omitted > 0 {
		r.add(client.FactWarn, "%d more decisions differ between datacenters", found.Omitted)
	}
}

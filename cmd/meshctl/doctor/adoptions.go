package doctor

import (
	"context"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/client"
)

// adoptions reports the adoptions that lack preserve_dialed_address, or the record of a floating address.
func (r *report) adoptions(ctx context.Context, api *client.Client, nodes []client.Item) error {
	all, err := api.List(ctx, client.KindAdoption, client.Selection{})
	if client.CodeOf(err) == client.CodePermission {
		return nil
	}
	if err != nil {
		return err
	}

	var routed []catalog.Adoption

	for _, item := range all.Items {
		var adoption catalog.Adoption
		if err := cli.Decode(item, &adoption, nil); err != nil {
			return err
		}

		if !adoption.Stage.AtLeast(catalog.StageRouted) {
			continue
		}

		routed = append(routed, adoption)

		if !adoption.PreserveDialedAddress {
			service := adoption.Ref().Short()
			r.add(client.FactWarn, "%s does not see the addresses that its mesh callers dial, which can expose a localhost-only site → %s",
				service, shell.Command("meshctl adopt %s --to %s --preserve-dialed-address", service, string(adoption.Stage)))
		}
	}

	return r.floatingAddresses(ctx, api, routed, nodes)
}

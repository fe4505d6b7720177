package cli

import (
	"context"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
)

// IntentionsCovering returns the readable intentions whose destination is the given service or pattern, or a wildcard that covers it.
func IntentionsCovering(ctx context.Context, api *client.Client, destination catalog.Name) ([]client.Item, error) {
	var items []client.Item

	patterns := []catalog.Name{destination, {Namespace: destination.Namespace, Name: "*"}, {Namespace: "*", Name: "*"}}
	for _, pattern := range slices.Compact(patterns) {
		list, err := api.List(ctx, client.KindIntention, client.Selection{Namespace: pattern.Namespace, Prefix: pattern.Name})
		if err != nil {
			return nil, err
		}

		items = append(items, slices.DeleteFunc(list.Items, func(item client.Item) bool { return item.Ref.Parts[1] != pattern.Name })...)
	}

	return items, nil
}

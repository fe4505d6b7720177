package cli

import (
	"context"

	"github.com/meshd/meshd/server/client"
)

// ListReferring returns the resources of a kind that refer to any of the targets, which are as in client.Selection.RefersTo. Callers must
// check each result, because a 0.7.0 server has no such filter and returns the whole list.
func ListReferring(ctx context.Context, api *client.Client, kind client.Kind, targets []string) ([]client.Item, error) {
	var items []client.Item

	for _, target := range targets {
		list, err := api.List(ctx, kind, client.Selection{RefersTo: target})
		if client.CodeOf(err) == client.CodeInvalid {
			list, err = api.List(ctx, kind, client.Selection{})
			return list.Items, err
		}
		if err != nil {
			return nil, err
		}

		items = append(items, list.Items...)
	}

	return items, nil
}

package resource

import (
	"context"
	"fmt"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/server/client"
)

// maintenanceWarnings describes the instances that still get no calls after an undrain, because their agent has them
// in Consul's maintenance mode. It returns nil if the instances can't be read, since the undrain itself has succeeded.
func maintenanceWarnings(ctx context.Context, api *client.Client, ref client.Ref, result client.Result) (warnings []string) {
	for _, item := range undrainedInstances(ctx, api, ref, result) {
		var instance catalog.Instance
		if cli.Decode(item, &instance, nil) != nil {
			continue
		}

		reason := consul.ListedOf(instance.Listing).Maintenance
		if reason == "" {
			continue
		}

		warnings = append(warnings, fmt.Sprintf("instance %s still gets no calls, because it is in maintenance (%q). "+
			`On its node, "consul maint" lists its ID, and "consul maint -disable -service ID" ends the maintenance; `+
			`omit "-service ID" if the whole node was imported in maintenance. `+
			`Without the Consul API, set consul.maintenance to "false" in its service file's meta`, item.Name, reason))
	}

	return warnings
}

// undrainedInstances returns the instance that ref names, or the instances of a node that wasn't drained.
func undrainedInstances(ctx context.Context, api *client.Client, ref client.Ref, result client.Result) []client.Item {
	if ref.Kind == client.KindInstance {
		item, err := api.Get(ctx, ref)
		if err != nil {
			return nil
		}

		return []client.Item{item}
	}

	if slices.ContainsFunc(result.Changes, func(c client.Change) bool { return c.Change != client.ChangeUnchanged }) {
		return nil
	}

	list, err := api.List(ctx, client.KindInstance, client.Selection{Node: ref.Parts[0]})
	if err != nil {
		return nil
	}

	return list.Items
}

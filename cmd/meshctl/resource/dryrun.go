package resource

import (
	"context"
	"encoding/json"
	"fmt"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/availability"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
)

// put writes a resource at a revision. A dry run goes through Apply, because Put has none.
func put(ctx context.Context, a *cli.App, api *client.Client, ref client.Ref, spec json.RawMessage, revision uint64) (client.Result, error) {
	if a.DryRun {
		return api.Apply(ctx, client.ApplyRequest{Resources: []client.Resource{{Kind: ref.Kind, Spec: spec}}, DryRun: true})
	}
	return api.Put(ctx, ref, spec, revision)
}

// deleteOne deletes a resource at a revision. A dry run goes through DeleteAll, because Delete has none.
func deleteOne(ctx context.Context, a *cli.App, api *client.Client, ref client.Ref, revision uint64) (client.Result, error) {
	if a.DryRun {
		return api.DeleteAll(ctx, client.DeleteRequest{Resources: []client.Ref{ref}, DryRun: true})
	}
	return api.Delete(ctx, ref, revision)
}

// finishDryRun prints the dry run of a write to one resource. would describes the change, unless the servers found nothing to change.
func finishDryRun(ctx context.Context, a *cli.App, api *client.Client, ref client.Ref, result client.Result, err error, would cli.Change) error {
	permission := cli.WriteTo(acl.Resource(ref.Kind), ref.Parts[0])
	if len(ref.Parts) > 1 {
		permission = cli.WriteIn(acl.Resource(ref.Kind), serviceOf(ref))
	}

	if cli.Unchecked(err) {
		item, err := api.Get(ctx, ref)
		if err != nil {
			return err
		}

		would.Name = item.Name
	}

	for _, change := range result.Changes {
		would.Name = change.Name
		if change.Change == client.ChangeUnchanged {
			would.Change, would.Detail = change.Change, ""
		}
	}

	a.Warn(result.Warnings)

	return a.FinishDryRun(ctx, api, err, permission, would)
}

// drainWarnings returns a drain's warnings for a server that has no dry run, as far as the caller can read instances and service policies.
func drainWarnings(ctx context.Context, api *client.Client, ref client.Ref) (warnings []string) {
	target := catalog.InstanceKey{Node: ref.Parts[0]}
	if ref.Kind == client.KindInstance {
		target = catalog.InstanceKey{Service: serviceOf(ref), Node: ref.Parts[2], ID: ref.Parts[3]}
	}

	services, _ := servicesAt(ctx, api, ref)
	for _, service := range services {
		list, _ := api.List(ctx, client.KindInstance, client.Selection{Namespace: service.Namespace, Prefix: service.Name})

		var instances []availability.Instance
		for _, item := range list.Items {
			var spec catalog.Instance
			var status client.InstanceStatus
			if serviceOf(item.Ref) == service && cli.Decode(item, &spec, &status) == nil {
				instances = append(instances, availability.Instance{Instance: spec, State: availability.StateOf(status)})
			}
		}

		var policy traffic.ServicePolicy
		if item, err := api.Get(ctx, refIn(client.KindServicePolicy, service)); err == nil {
			_ = cli.Decode(item, &policy, nil) // an unreadable policy declares no roles
		}

		warnings = append(warnings, availability.DrainWarnings(service, policy.Roles, instances, target)...)
	}

	return warnings
}

// previewSteer performs the dry run of an action on a rollout.
func previewSteer(ctx context.Context, a *cli.App, api *client.Client, service catalog.Name, action client.RolloutAction, req client.SteerRequest) error {
	result, steerErr := api.Steer(ctx, service, action, req)
	if steerErr != nil && !cli.Unchecked(steerErr) {
		return steerErr
	}

	before, err := getRollout(ctx, api, service)
	if err != nil {
		return err
	}

	participles := map[client.RolloutAction]string{
		client.RolloutPause: "paused", client.RolloutResume: "resumed", client.RolloutPromote: "promoted", client.RolloutUndo: "rolled back",
	}

	would := cli.Change{Kind: string(client.KindRollout), Change: participles[action]}
	if action == client.RolloutResume && before.State == traffic.Returned {
		would.Change = "restarted"
	}

	var after traffic.Shift
	if len(result.Changes) > 0 && json.Unmarshal(result.Changes[0].After, &after) == nil && after.Percent != before.Percent {
		would.Detail = fmt.Sprintf("%s would go from %v%% to %v%% of the traffic.", before.To, before.Percent, after.Percent)
	}

	return finishDryRun(ctx, a, api, refIn(client.KindService, service), result, steerErr, would)
}

// peerTokenChange describes the dry run of a peering token's creation.
func peerTokenChange(ctx context.Context, api *client.Client, name string) cli.Change {
	would := cli.Change{Kind: "peering_token", Name: name, Change: client.ChangeCreated}

	var status peers.Status

	item, err := api.Get(ctx, client.Ref{Kind: client.KindPeer, Parts: []string{name}})
	if err == nil && cli.Decode(item, &noStatus{}, &status) == nil && status.State == peers.Invited {
		would.Detail = "The previous token for this peer would stop working."
	}

	return would
}

// previewRelease prints the dry run of releasing quarantined nodes.
func previewRelease(ctx context.Context, a *cli.App, api *client.Client, nodes []string, err error) error {
	if cli.Unchecked(err) {
		status, err := api.Status(ctx)
		if err != nil {
			return err
		}

		nodes = status.Held
	}

	var changes []cli.Change
	for _, node := range nodes {
		changes = append(changes, cli.Change{Kind: string(client.KindNode), Name: node, Change: "released"})
	}

	return a.FinishDryRun(ctx, api, err, cli.WriteTo(acl.Operator, ""), changes...)
}

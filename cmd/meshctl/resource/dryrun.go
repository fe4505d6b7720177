package resource

import (
	"context"
	"encoding/json"
	"fmt"
	"strings"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/server/client"
)

// put writes a resource at a revision. A dry run goes through Apply, because Put has none.
func put(ctx context.Context, a *cli.App, api *client.Client, ref client.Ref, spec json.RawMessage, revision uint64) (client.Result, error) {
	if a.DryRun {
		return sendApply(ctx, a, api, client.ApplyRequest{Resources: []client.Resource{{Kind: ref.Kind, Spec: spec}}, DryRun: true})
	}
	return api.Put(ctx, ref, spec, revision)
}

// deleteOne deletes a resource at a revision. A dry run goes through DeleteAll, because Delete has none.
func deleteOne(ctx context.Context, a *cli.App, api *client.Client, ref client.Ref, revision uint64) (client.Result, error) {
	if a.DryRun {
		return sendDelete(ctx, a, api, client.DeleteRequest{Resources: []client.Ref{ref}, DryRun: true})
	}
	return api.Delete(ctx, ref, revision)
}

// finishDryRun prints the dry run of a write to one resource. would describes the change, unless the servers found nothing to change.
func finishDryRun(a *cli.App, result client.Result, err error, would cli.Change) error {
	for _, change := range result.Changes {
		would.Name = change.Name
		if change.Change == client.ChangeUnchanged {
			would.Change, would.Detail = change.Change, ""
		}
	}

	showEffect(a, result)
	a.Warn(result.Warnings)

	return a.FinishDryRun(err, would)
}

// previewSteer performs the dry run of an action on a rollout.
func previewSteer(ctx context.Context, a *cli.App, api *client.Client, service catalog.Name, action client.RolloutAction, req client.SteerRequest) error {
	result, steerErr := api.Steer(ctx, service, action, req)
	if steerErr != nil {
		ref := client.Ref{Kind: client.KindRollout, Parts: []string{service.Namespace, service.Name}}
		return previewIfDenied(ctx, a, api, steerErr, client.PreviewRequest{Rollout: &client.RolloutPreview{Ref: ref, Action: action, Request: req}})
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
	if action == client.RolloutPause {
		would.Detail = fmt.Sprintf("%s would stay at %v%% of the traffic.", before.To, before.Percent)
	} else if action != client.RolloutResume && len(result.Changes) > 0 && json.Unmarshal(result.Changes[0].After, &after) == nil {
		would.Detail = fmt.Sprintf("%s would go from %v%% to %v%% of the traffic.", before.To, before.Percent, after.Percent)
	}

	return finishDryRun(a, result, steerErr, would)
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
func previewRelease(a *cli.App, nodes []string, err error) error {
	var changes []cli.Change
	for _, node := range nodes {
		changes = append(changes, cli.Change{Kind: string(client.KindNode), Name: node, Change: "released"})
	}

	return a.FinishDryRun(err, changes...)
}

// previewDrain performs the dry run of a drain.
func previewDrain(ctx context.Context, a *cli.App, api *client.Client, ref client.Ref, req client.DrainRequest) error {
	result, err := api.Drain(ctx, ref, req)
	err = previewIfDenied(ctx, a, api, err, client.PreviewRequest{Drain: &client.DrainPreview{Ref: ref, Request: req}})

	changes := changesOf(result)
	for i, change := range changes {
		if change.Change == client.ChangeUnchanged {
			changes[i].Detail = "The " + change.Kind + " is already draining."
		}
	}

	showEffect(a, result)
	a.Warn(result.Warnings)

	return a.FinishDryRun(err, changes...)
}

func changesOf(result client.Result) (changes []cli.Change) {
	for _, change := range result.Changes {
		changes = append(changes, cli.Change{Kind: string(change.Kind), Name: change.Name, Change: change.Change})
	}

	return changes
}

// peerJoinChange describes the dry run of pairing with a peer mesh. pairedWith is the trust domain that the peer already has, if any.
func peerJoinChange(name, text, pairedWith string) cli.Change {
	would := cli.Change{Kind: string(client.KindPeer), Name: name, Change: "paired"}

	if pairedWith != "" {
		would.Change = client.ChangeUnchanged
		would.Detail = "The peer is already paired with " + pairedWith + ". A token from any other mesh would be rejected."
	} else if token, err := ca.ParseJoinToken(strings.TrimPrefix(text, "peer.")); err == nil {
		would.Detail = "The servers would connect to " + strings.Join(token.Servers, ", ") + "."
	}

	return would
}

package resource

import (
	"context"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/availability"
	"github.com/meshd/meshd/server/client"
)

// This file predicts dry runs for servers up to 0.4.0, which have no dry-run routes. Scripts depend on its exit codes and JSON.

// requireWrite fails unless the token can write the resource.
func requireWrite(ctx context.Context, api *client.Client, ref client.Ref) error {
	permission := client.CanRequest{Verb: catalog.VerbWrite, Kind: string(ref.Kind), Name: ref.Parts[0]}
	if len(ref.Parts) > 1 {
		permission.Namespace, permission.Name = ref.Parts[0], ref.Parts[1]
	}
	return cli.Require(ctx, api, permission)
}

// getWritable returns a resource that the token can write.
func getWritable(ctx context.Context, api *client.Client, ref client.Ref) (client.Item, error) {
	if err := requireWrite(ctx, api, ref); err != nil {
		return client.Item{}, err
	}
	return api.Get(ctx, ref)
}

// An instance is an instance's item with its spec and status decoded.
type instance struct {
	client.Item
	spec   catalog.Instance
	status client.InstanceStatus
}

func (i instance) healthy() bool {
	return i.status.Health.Usable() && !i.status.Drain && i.status.Down == ""
}

func listInstances(ctx context.Context, api *client.Client, sel client.Selection) ([]instance, error) {
	list, err := api.List(ctx, client.KindInstance, sel)
	if err != nil {
		return nil, err
	}
	all := make([]instance, len(list.Items))
	for n, item := range list.Items {
		all[n].Item = item
		if err := cli.Decode(item, &all[n].spec, &all[n].status); err != nil {
			return nil, err
		}
	}
	return all, nil
}

// legacyDrain shows a drain or an undrain; change is client.ChangeDrained or client.ChangeUndrained.
func legacyDrain(ctx context.Context, a *cli.App, api *client.Client, ref client.Ref, change string) error {
	item, err := getWritable(ctx, api, ref)
	if err != nil {
		return err
	}
	var status struct {
		Drain bool `json:"drain"`
	}
	if err := cli.Decode(item, &noStatus{}, &status); err != nil {
		return err
	}
	would := cli.Change{Kind: string(item.Kind), Name: item.Name, Change: change}
	switch {
	case change == client.ChangeUndrained && !status.Drain:
		would.Change = client.ChangeUnchanged
	case change == client.ChangeDrained && status.Drain:
		would.Detail = "The " + would.Kind + " is already draining."
	case change == client.ChangeDrained:
		a.Warn(drainWarnings(ctx, api, ref))
	}
	return cli.ShowLegacyDryRun(a, would)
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

func legacyLeave(ctx context.Context, a *cli.App, api *client.Client, node string) error {
	item, err := getWritable(ctx, api, client.Ref{Kind: client.KindNode, Parts: []string{node}})
	if err != nil {
		return err
	}
	var status client.NodeStatus
	if err := cli.Decode(item, &noStatus{}, &status); err != nil {
		return err
	}
	if status.State == "connected" {
		return cli.Fail(cli.ExitConflict, "node %s is connected, so its agent would register its instances again\n  → stop the agent first, or drain or remove the node", node)
	}
	all, err := listInstances(ctx, api, client.Selection{})
	if err != nil {
		return err
	}
	var changes []cli.Change
	for _, i := range all {
		if i.spec.Node == node {
			changes = append(changes, cli.Change{Kind: string(i.Kind), Name: i.Name, Change: client.ChangeDeleted})
		}
	}
	if hidden := status.Instances - len(changes); hidden > 0 {
		a.Note("warning: this would also deregister %d instance(s) that you do not have permission to read", hidden)
	}
	return cli.ShowLegacyDryRun(a, changes...)
}

func legacyRelease(ctx context.Context, a *cli.App, api *client.Client) error {
	if err := cli.Require(ctx, api, client.CanRequest{Verb: catalog.VerbWrite, Kind: "operator"}); err != nil {
		return err
	}
	st, err := api.Status(ctx)
	if err != nil {
		return err
	}
	var changes []cli.Change
	for _, node := range st.Held {
		changes = append(changes, cli.Change{Kind: string(client.KindNode), Name: node, Change: "released"})
	}
	return cli.ShowLegacyDryRun(a, changes...)
}

// legacySteer follows the rules of rollout.Machine.Steer on the servers.
func legacySteer(ctx context.Context, a *cli.App, api *client.Client, service catalog.Name, action client.RolloutAction, full bool) error {
	if err := requireWrite(ctx, api, refIn(client.KindService, service)); err != nil {
		return err
	}
	r, err := getRollout(ctx, api, service)
	if err != nil {
		return err
	}
	would := cli.Change{Kind: string(client.KindRollout), Name: service.Short(), Change: client.ChangeUnchanged}
	var target func(meta map[string]string) bool // selects the version that needs a healthy instance
	switch {
	case action == client.RolloutPause && r.State.Over(),
		action == client.RolloutResume && r.State == traffic.Held,
		action == client.RolloutPromote && r.State == traffic.Returned:
		return cli.Fail(cli.ExitConflict, "cannot %s rollout %s in state %q (%s)", action, would.Name, r.State, r.Reason)
	case action == client.RolloutPause && r.State != traffic.Paused:
		would.Change, would.Detail = "paused", fmt.Sprintf("%s would stay at %v%% of the traffic.", r.To, r.Percent)
	case action == client.RolloutResume && r.State == traffic.Paused:
		would.Change = "resumed"
	case action == client.RolloutResume && r.State == traffic.Returned:
		would.Change = "restarted"
	case action == client.RolloutPromote && r.State != traffic.Done:
		next := 100.0
		if at := slices.IndexFunc(r.spec.Steps, func(step float64) bool { return step > r.Percent }); at >= 0 && !full {
			next = r.spec.Steps[at]
		}
		would.Change, would.Detail, target = "promoted", fmt.Sprintf("%s would go from %v%% to %v%% of the traffic.", r.To, r.Percent, next), r.To.Has
	case action == client.RolloutUndo && r.State != traffic.Returned:
		would.Change, would.Detail = "rolled back", fmt.Sprintf("%s would go from %v%% to 0%% of the traffic.", r.To, r.Percent)
		if r.State == traffic.Done {
			target = r.IsOld
		}
	}
	if target != nil {
		all, err := listInstances(ctx, api, client.Selection{Namespace: service.Namespace, Prefix: service.Name})
		if err != nil {
			return err
		}
		if !slices.ContainsFunc(all, func(i instance) bool { return serviceOf(i.Ref) == service && i.healthy() && target(i.spec.Meta) }) {
			return cli.Fail(cli.ExitConflict, "cannot shift traffic for rollout %s: the version that would receive it has no healthy instances", would.Name)
		}
	}
	return cli.ShowLegacyDryRun(a, would)
}

// legacyDrill shows the start of a fault drill or, if drill is nil, its stop.
func legacyDrill(ctx context.Context, a *cli.App, api *client.Client, service catalog.Name, drill *traffic.Drill) error {
	item, err := getWritable(ctx, api, refIn(client.KindService, service))
	if err != nil {
		return err
	}
	if drill != nil {
		if err := checkDrill(ctx, api, item, *drill); err != nil {
			return err
		}
	}
	all, err := api.Drills(ctx, service)
	if err != nil {
		return err
	}
	var latest traffic.DrillReport
	if len(all.Drills) > 0 {
		latest = all.Drills[0]
	}
	would := cli.Change{Kind: "drill", Name: service.Short(), Change: client.ChangeUnchanged}
	switch running := !latest.Stopped && time.Now().Before(latest.End); {
	case drill == nil && running:
		would.Change = "stopped"
	case drill == nil:
	case !running:
		callers := "all callers"
		if len(drill.From) > 0 {
			callers = strings.Join(drill.From, ", ")
		}
		would.Change, would.Detail = "started", fmt.Sprintf("Requests from %s would be subjected to the fault %q.", callers, drill.Fault)
	case !reflect.DeepEqual(latest.Fault, drill.Fault) || !slices.Equal(latest.From, drill.From):
		return cli.Fail(cli.ExitConflict, "a different fault drill is running against %s until %s", would.Name, a.Time(latest.End))
	}
	return cli.ShowLegacyDryRun(a, would)
}

// checkDrill rejects a drill that the servers would not start against the service.
func checkDrill(ctx context.Context, api *client.Client, service client.Item, drill traffic.Drill) error {
	if err := drill.Validate(); err != nil {
		return cli.Usage("%v", err)
	}
	var spec catalog.Service
	if err := cli.Decode(service, &spec, nil); err != nil {
		return err
	}
	if !slices.ContainsFunc(spec.Ports, func(p catalog.ServicePort) bool { return !p.Protocol.Opaque() }) {
		return cli.Usage("cannot inject faults into %s: it has no HTTP or gRPC port", service.Name)
	}
	for _, source := range drill.From {
		if name, err := catalog.ParseName(source); err == nil {
			if _, err := api.Get(ctx, refIn(client.KindService, name)); client.CodeOf(err) == client.CodeNotFound {
				return err
			}
		}
	}
	return nil
}

// maxPeerTokenTTL is the servers' limit on the lifetime of a peering token.
const maxPeerTokenTTL = 7 * 24 * time.Hour

// peerStatus returns the status of a peer that the token can write. It is empty if the peer doesn't exist yet.
func peerStatus(ctx context.Context, api *client.Client, peer peers.Peer) (status peers.Status, err error) {
	if err := peer.Validate(); err != nil {
		return status, cli.Usage("%v", err)
	}
	item, err := getWritable(ctx, api, client.Ref{Kind: client.KindPeer, Parts: []string{peer.Name}})
	switch {
	case client.CodeOf(err) == client.CodeNotFound:
		return status, nil
	case err != nil:
		return status, err
	}
	err = cli.Decode(item, &noStatus{}, &status)
	return status, err
}

func legacyPeerToken(ctx context.Context, a *cli.App, api *client.Client, name string, req client.PeerTokenRequest) error {
	if req.TTL < 0 || req.TTL.Std() > maxPeerTokenTTL {
		return cli.Usage("invalid --ttl %s: must be positive and at most 7d", req.TTL)
	}
	status, err := peerStatus(ctx, api, peers.Peer{Name: name, Advertise: req.Advertise})
	if err != nil {
		return err
	}
	would := cli.Change{Kind: "peering_token", Name: name, Change: client.ChangeCreated}
	if status.State == peers.Connected || status.State == peers.Unreachable {
		return cli.Fail(cli.ExitConflict, "peer %s is already paired with %s", name, status.TrustDomain)
	}
	if status.State == peers.Invited {
		would.Detail = "The previous token for this peer would stop working."
	}
	return cli.ShowLegacyDryRun(a, would)
}

func legacyPeerJoin(ctx context.Context, a *cli.App, api *client.Client, name, text string) error {
	text, ok := strings.CutPrefix(text, "peer.")
	token, err := ca.ParseJoinToken(text)
	if !ok || err != nil {
		return cli.Usage("--token-file does not contain a valid peering token")
	}
	status, err := peerStatus(ctx, api, peers.Peer{Name: name})
	if err != nil {
		return err
	}
	would := cli.Change{Kind: string(client.KindPeer), Name: name, Change: "paired", Detail: "The servers would connect to " + strings.Join(token.Servers, ", ") + "."}
	if status.State == peers.Connected || status.State == peers.Unreachable {
		would.Change, would.Detail = client.ChangeUnchanged, "The peer is already paired with "+status.TrustDomain+". A token from any other mesh would be rejected."
	}
	return cli.ShowLegacyDryRun(a, would)
}

package terraform

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/client"
)

// isDefaultNamespace reports whether ref is the namespace that always exists. Destroying its block deletes nothing.
func isDefaultNamespace(ref client.Ref) bool {
	return ref.Kind == client.KindNamespace && ref.Parts[0] == catalog.DefaultNamespace
}

// lossOf describes the harm of deleting a resource and creating it again, or returns "" if there is certainly none.
func (m *mesh) lossOf(ctx context.Context, o object) string {
	switch o.ref.Kind {
	case client.KindNode:
		if !m.isUnusedNode(ctx, o.ref) {
			return "Deleting a node revokes its host's key and its unused join tokens. Creating it again does not restore them, so the host would be locked out of the mesh."
		}
		return ""
	case client.KindIntention:
		var i intentions.Intention
		if json.Unmarshal(o.spec, &i) != nil || i.Action != intentions.Allow || len(i.Ports) > 0 || i.JWT != nil {
			return "Until the intention is created again, a broader intention could allow the calls that this one denies."
		}
		if !m.isIdleDestination(ctx, o.ref) {
			return "Until the intention is created again, the calls that it allows would be denied, and their connections closed."
		}
		return ""
	case client.KindPeer:
		return "Deleting a peer mesh ends the peering. Creating it again does not restore the peering."
	case client.KindNamespace, client.KindLabel, client.KindJWTProvider, client.KindPolicy:
		return "Deleting it can break the references to it, and creating it again does not always restore them."
	case client.KindGateway:
		return "The gateway would stop serving until it is created again, and might have to order new certificates."
	case client.KindJoinRule:
		return "Until the join rule is created again, no host could join with it."
	case client.KindAdoption:
		return "Until the adoption is created again, its ports would be open, and its callers would bypass the mesh."
	case client.KindRollout:
		return "The canary release would lose its progress and start over."
	default:
		return "Until it is created again, the mesh would run without its settings, including any that restrict access."
	}
}

// statusOf returns a resource's status. If the resource doesn't exist, it returns the zero value.
func statusOf[T any](ctx context.Context, m *mesh, ref client.Ref) (T, error) {
	var status T
	item, err := peek(ctx, m, func(api *client.Client) (client.Item, error) { return api.Get(ctx, ref) })
	if client.CodeOf(err) == client.CodeNotFound {
		return status, nil
	}
	if err == nil {
		err = json.Unmarshal(item.Status, &status)
	}
	return status, err
}

// isUnusedNode reports whether no host has joined as a node, and none holds a token to do so.
func (m *mesh) isUnusedNode(ctx context.Context, ref client.Ref) bool {
	if status, err := statusOf[client.NodeStatus](ctx, m, ref); err != nil || status.State != "unknown" || status.Forgotten {
		return false
	}
	found, err := peek(ctx, m, func(api *client.Client) (client.JoinTokens, error) { return api.JoinTokens(ctx, ref.Parts[0]) })
	return err == nil && !slices.ContainsFunc(found.Tokens, func(t client.JoinTokenInfo) bool { return t.State != client.JoinTokenExpired })
}

// isIdleDestination reports whether an intention's destination is a single service that nothing serves.
func (m *mesh) isIdleDestination(ctx context.Context, intention client.Ref) bool {
	service := client.Ref{Kind: client.KindService, Parts: intention.Parts[:2]}
	if slices.Contains(service.Parts, "*") {
		return false
	}
	status, err := statusOf[client.ServiceStatus](ctx, m, service)
	return err == nil && status.Instances == 0 && !status.Egress && !status.Routed
}

// hasInstances reports whether ref is a namespace or service in which instances are known to be registered.
func (m *mesh) hasInstances(ctx context.Context, ref client.Ref) bool {
	if ref.Kind != client.KindNamespace && ref.Kind != client.KindService {
		return false
	}
	selection := client.Selection{Namespace: ref.Parts[0]}
	if ref.Kind == client.KindService {
		selection.Prefix = ref.Parts[1]
	}
	found, err := peek(ctx, m, func(api *client.Client) (client.List, error) { return api.List(ctx, client.KindInstance, selection) })
	return err == nil && slices.ContainsFunc(found.Items, func(i client.Item) bool { return slices.Equal(i.Ref.Parts[:len(ref.Parts)], ref.Parts) })
}

// checkRemovals reports what the block's deletions would break, and whether the servers would accept them.
func (r *review) checkRemovals(ctx context.Context) {
	if len(r.removed) == 0 {
		return
	}
	first := r.removed[0]
	if r.unnamed && !r.replaces {
		return // the name may turn out to be the same
	}
	if r.unnamed {
		r.found.AddWarning("The name is not known until apply", fmt.Sprintf("Terraform will delete %s even if its name turns out to be unchanged. "+
			"To avoid this, derive the name from values that are known at plan time.", first))
	}
	r.warnOfLoss(ctx, first)
	if !r.mesh.canDryRun(ctx) {
		return
	}
	refs := make([]client.Ref, len(r.removed))
	for i, o := range r.removed {
		refs[i] = o.ref
	}
	err := r.mesh.dryRunDelete(ctx, refs)
	blocked := func() bool { return client.CodeOf(err) == client.CodeConflict && !r.inUse }
	fatal := client.CodeOf(err) == client.CodePermission
	if blocked() && r.mesh.plan.destroying(first.ref) {
		fatal = r.mesh.persists(ctx, func() bool {
			err = r.mesh.dryRunDelete(ctx, refs)
			return blocked() && r.mesh.plan.destroying(first.ref)
		})
	}
	switch {
	case fatal && r.mesh.plan.destroying(first.ref):
		r.found.Append(failure(fmt.Sprintf("Could not plan to delete %s", first), hinted(err, client.CodeConflict, destroyFirst))...)
	case fatal || blocked():
		r.found.AddWarning("The servers would currently reject this deletion", fmt.Sprintf("The apply will fail at %s unless this is resolved first: %v", first, err))
	}
}

// warnOfLoss explains the consequences of a deletion that Terraform's own output doesn't show.
func (r *review) warnOfLoss(ctx context.Context, o object) {
	switch o.ref.Kind {
	case client.KindNode:
		if status, _ := statusOf[client.NodeStatus](ctx, r.mesh, o.ref); status.State == "connected" {
			r.found.AddWarning("A connected host will be removed from the mesh", fmt.Sprintf("Deleting %s revokes its host's key and certificates, closes its connections, and deregisters its instances (%d). "+
				"Creating the node again does not restore the key. If the host should stay, check the node's name.", o, status.Instances))
		}
	case client.KindPeer:
		r.found.AddWarning("A peer mesh will be removed", fmt.Sprintf("Deleting %s ends any peering with it. To restore the peering, both meshes need a new peering token.", o))
	default:
		if r.inUse = r.mesh.hasInstances(ctx, o.ref); r.inUse {
			r.found.AddWarning("Instances are still running", fmt.Sprintf("If its instances are still registered during the apply, %s stays in the mesh, "+
				"and Terraform stops managing it.", o))
		}
	}
}

// dryRunDelete returns the servers' error for deleting resources, unless the deletions planned so far would resolve it.
func (m *mesh) dryRunDelete(ctx context.Context, refs []client.Ref) error {
	try := func(all []client.Ref) error {
		result, err := peek(ctx, m, func(api *client.Client) (client.Result, error) {
			if refs[0].Kind == client.KindNamespace {
				return deleteNamespace(ctx, api, all, true)
			}
			return api.DeleteAll(ctx, client.DeleteRequest{Resources: all, DryRun: true})
		})
		m.drift.divert(result)
		return err
	}
	target, err := refs[0], try(refs)
	if client.CodeOf(err) != client.CodeConflict {
		return err
	}
	if users := slices.DeleteFunc(m.plan.removals(), func(other client.Ref) bool { return !mayUse(other, target) }); len(users) > 0 {
		err = try(append(users, refs...))
	}
	if client.CodeOf(err) == client.CodeConflict && isGrant(target.Kind) && m.onlyDeletedTokensHold(ctx, target) {
		return nil
	}
	return err
}

func isGrant(kind client.Kind) bool { return kind == client.KindPolicy || kind == client.KindRole }

// mayUse reports whether a resource could prevent the deletion of target. Kinds refer only to the kinds that precede them.
func mayUse(user, target client.Ref) bool {
	switch order := client.Kinds(); {
	case slices.Index(order, user.Kind) <= slices.Index(order, target.Kind):
		return false
	case user.Kind == client.KindNode: // it may refer to a namespace that doesn't exist
		return false
	case user.Kind == client.KindService:
		return target.Kind == client.KindNamespace && user.Parts[0] == target.Parts[0]
	default:
		return isGrant(user.Kind) == isGrant(target.Kind)
	}
}

// onlyDeletedTokensHold reports whether the plan deletes API tokens, and no other token has an access policy or role. A dry run can't include
// tokens.
func (m *mesh) onlyDeletedTokensHold(ctx context.Context, grant client.Ref) bool {
	deleted := m.plan.tokenRemovals()
	if len(deleted) == 0 {
		return false
	}
	all, _ := peek(ctx, m, func(api *client.Client) (client.Tokens, error) { return api.Tokens(ctx) }) // if they can't be listed, the apply decides
	return !slices.ContainsFunc(all.Tokens, func(t client.Token) bool {
		held := t.Policies
		if grant.Kind == client.KindRole {
			held = t.Roles
		}
		return !t.Expired && slices.Contains(held, grant.Parts[0]) && !slices.Contains(deleted, t.Accessor)
	})
}

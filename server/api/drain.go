package api

import (
	"fmt"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/apierr"
	"github.com/meshd/meshd/server/internal/resource"
	"github.com/meshd/meshd/server/state"
)

const (
	maxReason = 256
	// leaveChunk is how many of a node's instances are removed per transaction.
	leaveChunk = 10
)

func (a *API) drain(c *call) (any, error) {
	req, err := optionalBody[client.DrainRequest](c, "drain")
	if err != nil {
		return nil, err
	}
	change, err := a.startDrain(c, req)
	if err != nil {
		return nil, err
	}
	return a.changeDrain(c, func(t *resource.Transaction, key catalog.InstanceKey) (string, error) {
		t.WarnOfDrain(key)
		return change(t, key)
	})
}

// startDrain validates a request, and returns the function that writes its drain.
func (a *API) startDrain(c *call, req client.DrainRequest) (func(*resource.Transaction, catalog.InstanceKey) (string, error), error) {
	if len(req.Reason) > maxReason {
		return nil, apierr.BadField("reason", "too long: %d bytes (maximum %d)", len(req.Reason), maxReason)
	}
	if within := req.CloseSessionsWithin.Std(); within != 0 && (within < client.MinCloseSessionsWithin || within > client.MaxCloseSessionsWithin) {
		return nil, apierr.BadField("close_sessions_within", "invalid duration %s: must be between 1s and 24h", within)
	}
	d := state.Drain{By: c.who.String(), Since: a.cfg.Now().UTC(), Reason: req.Reason, CloseSessionsWithin: req.CloseSessionsWithin}
	return func(t *resource.Transaction, key catalog.InstanceKey) (string, error) {
		old, is := drainOf(t.Tx(), key)
		switch {
		case is && old.Value.Reason == req.Reason && old.Value.CloseSessionsWithin == req.CloseSessionsWithin:
			return client.ChangeUnchanged, nil
		case key.ID == "":
			return client.ChangeDrained, state.NodeDrains.Put(t.Tx(), key.Node, d)
		default:
			return client.ChangeDrained, state.InstanceDrains.Put(t.Tx(), key, d)
		}
	}, nil
}

func (a *API) undrain(c *call) (any, error) {
	since, err := timeParameter(c.URL.Query(), "since")
	if err != nil {
		return nil, err
	}
	return a.changeDrain(c, func(t *resource.Transaction, key catalog.InstanceKey) (string, error) {
		drain, is := drainOf(t.Tx(), key)
		if !is {
			return client.ChangeUnchanged, nil
		}
		if !since.IsZero() && !since.Equal(drain.Value.Since) {
			return "", &client.Error{
				Code:    client.CodeConflict,
				Message: fmt.Sprintf("another drain replaced this one at %s; nothing was changed", drain.Value.Since.Format(time.RFC3339)),
				Next:    "review the current drain, and try again",
			}
		}
		if key.ID == "" {
			state.NodeDrains.Delete(t.Tx(), key.Node)
		} else {
			state.InstanceDrains.Delete(t.Tx(), key)
		}
		return client.ChangeUndrained, nil
	})
}

// drainOf reads the drain record for exactly key, which refers to a node if it has no ID.
func drainOf(r state.Reader, key catalog.InstanceKey) (state.Record[state.Drain], bool) {
	if key.ID == "" {
		return state.NodeDrains.Get(r, key.Node)
	}
	return state.InstanceDrains.Get(r, key)
}

// drainKey returns the instance that the URL names. For a node, only Node is set.
func drainKey(c *call) catalog.InstanceKey { return drainKeyOf(refOf(c.Request, c.kind.Kind())) }

// drainKeyOf is like drainKey, for the valid Ref of a node or an instance.
func drainKeyOf(ref client.Ref) catalog.InstanceKey {
	if ref.Kind != client.KindInstance {
		return catalog.InstanceKey{Node: ref.Parts[0]}
	}
	return catalog.InstanceKey{Service: catalog.Name{Namespace: ref.Parts[0], Name: ref.Parts[1]}, Node: ref.Parts[2], ID: ref.Parts[3]}
}

// changeDrain changes the drain of the node or instance named in the URL, which must exist.
func (a *API) changeDrain(c *call, change func(*resource.Transaction, catalog.InstanceKey) (string, error)) (any, error) {
	key := drainKey(c)
	return a.transact(c, "", false, func(t *resource.Transaction) error {
		item, err := c.item(t.Tx().Snapshot())
		if err != nil {
			return err
		}
		done, err := change(t, key)
		t.Record(client.Change{Kind: item.Kind, Name: item.Name, Change: done})
		return err
	})
}

// leave removes an unreachable node's instances from the catalog. Agents don't deregister when they stop, and a stale instance is still used
// if there is no better one.
func (a *API) leave(c *call) (any, error) {
	node := c.PathValue("name")
	out := client.Result{Changes: []client.Change{}, DryRun: state.IsDryRun(c.Context())}
	for {
		var offline []catalog.InstanceKey
		removed, err := a.transact(c, "", false, func(t *resource.Transaction) error {
			if _, ok := state.Nodes.Get(t.Tx(), node); !ok {
				return resource.Missing(c.caller(), c.kind, t.Tx().Snapshot(), refOf(c.Request, client.KindNode))
			}
			if lease, ok := state.Leases.Get(t.Tx(), node); ok && !lease.Value.Lost {
				return &client.Error{
					Code: client.CodeConflict, Message: fmt.Sprintf("node %s is still connected, so its agent would register its instances again", node),
					Next: "stop the agent first, drain the node, or delete the node to keep it out of the mesh",
				}
			}
			if len(out.Changes) == 0 {
				t.WarnOfDrain(catalog.InstanceKey{Node: node})
			}
			offline = state.OfflineOn(t.Tx().Snapshot(), node)
			for _, key := range offline[:min(len(offline), leaveChunk)] {
				state.OfflineInstances.Delete(t.Tx(), key)
			}
			deleted := 0
			for key := range t.Tx().Snapshot().InstancesOn(node) {
				if deleted == leaveChunk {
					break
				}
				deleted++
				state.Instances.Delete(t.Tx(), key)
				state.InstanceStatuses.Delete(t.Tx(), key)
				t.Record(client.Change{Kind: client.KindInstance, Name: resource.InstanceName(key), Change: client.ChangeDeleted})
			}
			return nil
		})
		if err != nil {
			return nil, err
		}
		out.Position, out.Changes = removed.Position, append(out.Changes, removed.Changes...)
		out.Warnings = append(out.Warnings, removed.Warnings...)
		if out.Effect == nil {
			out.Effect = removed.Effect
		} else if effect := removed.Effect; effect != nil {
			out.Effect.Findings = append(out.Effect.Findings, effect.Findings...)
			out.Effect.Omitted += effect.Omitted
			out.Effect.Incomplete = slices.Compact(append(out.Effect.Incomplete, effect.Incomplete...))
		}
		if len(removed.Changes) < leaveChunk && len(offline) <= leaveChunk {
			return out, nil
		}
	}
}

package api

import (
	"fmt"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/explain"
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
	if len(req.Reason) > maxReason {
		return nil, badField("reason", "too long: %d bytes (maximum %d)", len(req.Reason), maxReason)
	}
	if within := req.CloseSessionsWithin.Std(); within != 0 && (within < client.MinCloseSessionsWithin || within > client.MaxCloseSessionsWithin) {
		return nil, badField("close_sessions_within", "invalid duration %s: must be between 1s and 24h", within)
	}
	d := state.Drain{By: c.who.String(), Since: a.cfg.Now().UTC(), Reason: req.Reason, CloseSessionsWithin: req.CloseSessionsWithin}
	return a.changeDrain(c, func(t *transaction, key catalog.InstanceKey) (string, error) {
		t.result.Warnings = slices.Concat(lastInstanceWarnings(t.tx.Snapshot(), key), lastHolderWarnings(t.tx.Snapshot(), key))
		old, is := drainOf(t.tx, key)
		switch {
		case is && old.Value.Reason == req.Reason && old.Value.CloseSessionsWithin == req.CloseSessionsWithin:
			return client.ChangeUnchanged, nil
		case key.ID == "":
			return client.ChangeDrained, state.NodeDrains.Put(t.tx, key.Node, d)
		default:
			return client.ChangeDrained, state.InstanceDrains.Put(t.tx, key, d)
		}
	})
}

func (a *API) undrain(c *call) (any, error) {
	return a.changeDrain(c, func(t *transaction, key catalog.InstanceKey) (string, error) {
		if _, is := drainOf(t.tx, key); !is {
			return client.ChangeUnchanged, nil
		}
		if key.ID == "" {
			state.NodeDrains.Delete(t.tx, key.Node)
		} else {
			state.InstanceDrains.Delete(t.tx, key)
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
func drainKey(c *call) catalog.InstanceKey {
	if c.kind.kind() != client.KindInstance {
		return catalog.InstanceKey{Node: c.PathValue("name")}
	}
	return catalog.InstanceKey{
		Service: catalog.Name{Namespace: c.PathValue("namespace"), Name: c.PathValue("service")}, Node: c.PathValue("node"), ID: c.PathValue("id"),
	}
}

// changeDrain changes the drain of the node or instance named in the URL, which must exist.
func (a *API) changeDrain(c *call, change func(*transaction, catalog.InstanceKey) (string, error)) (any, error) {
	key := drainKey(c)
	return a.transact(c, "", false, func(t *transaction) error {
		item, err := c.item(t.tx.Snapshot())
		if err != nil {
			return err
		}
		done, err := change(t, key)
		t.add(nil, client.Change{Kind: item.Kind, Name: item.Name, Change: done})
		return err
	})
}

// lastInstanceWarnings warns about services that would have no healthy instance without the node or instance that key names.
func lastInstanceWarnings(s *state.Snapshot, key catalog.InstanceKey) []string {
	if key.ID != "" {
		if servedWithout(s, key.Service, func(other catalog.InstanceKey) bool { return other == key }) {
			return nil
		}
		return []string{fmt.Sprintf("service %s has no other healthy instance", key.Service.Short())}
	}
	var warnings []string
	for _, service := range servicesOn(s, key.Node) {
		if !servedWithout(s, service, func(other catalog.InstanceKey) bool { return other.Node == key.Node }) {
			warnings = append(warnings, fmt.Sprintf("service %s has no healthy instance on another node", service.Short()))
		}
	}
	return warnings
}

// servicesOn returns the services with an instance on a node, sorted and without duplicates.
func servicesOn(s *state.Snapshot, node string) []catalog.Name {
	var services []catalog.Name
	for key := range s.InstancesOn(node) {
		services = append(services, key.Service)
	}
	return slices.Compact(services)
}

// servedWithout reports whether a service remains available without the instances selected by ends, or has no ports.
func servedWithout(s *state.Snapshot, service catalog.Name, ends func(catalog.InstanceKey) bool) bool {
	svc, ok := state.Services.Get(s, service)
	if !ok || len(svc.Value.Ports) == 0 {
		return true
	}
	for key := range s.InstancesOf(service) {
		st := explain.InstanceStatus(s, key)
		if !st.Stale && !st.Drain && st.Health.Usable() && !ends(key) {
			return true
		}
	}
	return false
}

// withdrawn warns about the instances that a node loses when it is restricted to the services accepted by may. It takes into account other
// node changes in the same transaction.
func withdrawn(tx *state.Tx, node string, may func(catalog.Name) bool) []string {
	var warnings []string
	for _, service := range servicesOn(tx.Snapshot(), node) {
		if may(service) {
			continue
		}
		text := fmt.Sprintf("node %s is no longer allowed to run %s: its instances on that node are removed from the mesh", node, service.Short())
		if !servedWithout(tx.Snapshot(), service, func(other catalog.InstanceKey) bool {
			if other.Node == node {
				return true
			}
			rec, ok := state.Nodes.Get(tx, other.Node)
			return !ok || rec.Err != nil || !rec.Value.MayRun(service)
		}) {
			text += ", and the service has no healthy instance on another node"
		}
		warnings = append(warnings, text)
	}
	return warnings
}

// leave removes an unreachable node's instances from the catalog. Agents don't deregister when they stop, and a stale instance is still used
// if there is no better one.
func (a *API) leave(c *call) (any, error) {
	node := c.PathValue("name")
	out := client.Result{Changes: []client.Change{}}
	for {
		var offline []catalog.InstanceKey
		removed, err := a.transact(c, "", false, func(t *transaction) error {
			if _, ok := state.Nodes.Get(t.tx, node); !ok {
				return missing(c, c.kind, t.tx.Snapshot(), refOf(c.Request, client.KindNode))
			}
			if lease, ok := state.Leases.Get(t.tx, node); ok && !lease.Value.Lost {
				return &client.Error{
					Code: client.CodeConflict, Message: fmt.Sprintf("node %s is still connected, so its agent would register its instances again", node),
					Next: "stop the agent first, drain the node, or delete the node to keep it out of the mesh",
				}
			}
			offline = state.OfflineOn(t.tx.Snapshot(), node)
			for _, key := range offline[:min(len(offline), leaveChunk)] {
				state.OfflineInstances.Delete(t.tx, key)
			}
			for key := range t.tx.Snapshot().InstancesOn(node) {
				if len(t.result.Changes) == leaveChunk {
					break
				}
				state.Instances.Delete(t.tx, key)
				state.InstanceStatuses.Delete(t.tx, key)
				t.add(nil, client.Change{Kind: client.KindInstance, Name: instanceName(key), Change: client.ChangeDeleted})
			}
			return nil
		})
		if err != nil {
			return nil, err
		}
		out.Position, out.Changes = removed.Position, append(out.Changes, removed.Changes...)
		if len(removed.Changes) < leaveChunk && len(offline) <= leaveChunk {
			return out, nil
		}
	}
}

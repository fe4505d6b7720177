package rpc

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/state"
)

const (
	// maxOffline limits the offline instances of one service, so that a busy autoscaling group can't bloat its callers' views.
	maxOffline = 256
	// offlineChunk is how many offline instances fit in one transaction, even with the largest metadata.
	offlineChunk = 4
)

// saveOffline records the instances of a node that is shutting down, as long as holds returns true.
func saveOffline(ctx context.Context, st *state.State, node string, holds func(state.Reader) bool) error {
	snapshot := st.Snapshot()
	host, _ := state.HostOf(snapshot, node)

	record := state.OfflineInstance{Joined: host.Since, Since: time.Now().UTC(), Until: host.Expires}
	for _, leaf := range snapshot.LeavesOf(node) {
		if leaf.Value.Expires.After(record.Until) {
			record.Until = leaf.Value.Expires
		}
	}

	var keys []catalog.InstanceKey

	for key, instance := range snapshot.InstancesOn(node) {
		if len(instance.Value.Ports) > 0 || instance.Value.MeshGateway != nil {
			keys = append(keys, key)
		}
	}

	return updateOffline(ctx, st, keys, func(tx *state.Tx, key catalog.InstanceKey) error {
		instance, ok := state.Instances.Get(tx, key)
		if !ok || !holds(tx) {
			return nil
		}

		record.Instance = instance.Raw

		return state.OfflineInstances.Put(tx, key, record)
	})
}

// deleteOffline deletes offline instances, except those that were written again after the snapshot.
func deleteOffline(ctx context.Context, st *state.State, snapshot *state.Snapshot, keys []catalog.InstanceKey) error {
	return updateOffline(ctx, st, keys, func(tx *state.Tx, key catalog.InstanceKey) error {
		seen, _ := state.OfflineInstances.Get(snapshot, key)

		current, _ := state.OfflineInstances.Get(tx, key)
		if current.Revision == seen.Revision {
			state.OfflineInstances.Delete(tx, key)
		}

		return nil
	})
}

// sweepOffline deletes the offline instances whose certificates have expired, and each service's oldest ones beyond limit.
func sweepOffline(ctx context.Context, st *state.State, now time.Time, limit int) error {
	snapshot := st.Snapshot()
	byService := map[catalog.Name][]catalog.InstanceKey{}
	since := map[catalog.InstanceKey]time.Time{}

	var obsolete []catalog.InstanceKey

	for key, record := range state.OfflineInstances.All(snapshot) {
		if now.After(record.Value.Until) {
			obsolete = append(obsolete, key)
			continue
		}

		byService[key.Service] = append(byService[key.Service], key)
		since[key] = record.Value.Since
	}

	for _, keys := range byService {
		slices.SortFunc(keys, func(a, b catalog.InstanceKey) int { return since[b].Compare(since[a]) })
		obsolete = append(obsolete, keys[min(limit, len(keys)):]...)
	}

	return deleteOffline(ctx, st, snapshot, obsolete)
}

func updateOffline(ctx context.Context, st *state.State, keys []catalog.InstanceKey, update func(*state.Tx, catalog.InstanceKey) error) error {
	for chunk := range slices.Chunk(keys, offlineChunk) {
		_, err := st.Update(ctx, func(tx *state.Tx) error {
			for _, key := range chunk {
				if err := update(tx, key); err != nil {
					return err
				}
			}

			return nil
		})
		if err != nil {
			return fmt.Errorf("update the offline instances: %w", err)
		}
	}

	return nil
}

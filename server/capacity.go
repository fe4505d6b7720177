package server

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/capacity"
	"github.com/meshd/meshd/server/peering"
	"github.com/meshd/meshd/server/pki"
	"github.com/meshd/meshd/server/rpc"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/vip"
)

// ofCapacity warns about the limits that the state is approaching.
func (a *alerts) ofCapacity(_ context.Context, now time.Time) []client.Alert {
	s := a.m.state.Snapshot()
	usage := slices.Concat(quotaUsage(s), rpc.Usage(s), pki.Usage(s), peering.Usage(s), vip.Usage(s))

	return append(capacity.Alerts(usage...), pki.JoinTokenAlerts(s, now)...)
}

// quotaUsage covers the quotas that grow with the fleet.
func quotaUsage(s *state.Snapshot) []capacity.Usage {
	namespaces := map[string]bool{catalog.DefaultNamespace: true}
	for name := range state.Namespaces.All(s) {
		namespaces[name] = true
	}

	kinds := map[string]state.Kind{
		"services":   state.Services.Kind(),
		"instances":  state.Instances.Kind(),
		"intentions": state.Intentions.Kind(),
	}

	var all []capacity.Usage
	for namespace := range namespaces {
		for field, kind := range kinds {
			used, limit := state.QuotaUsage(s, namespace, kind)
			all = append(all, capacity.Usage{
				ID: "quota/" + namespace + "/" + field, Subject: "namespace " + namespace,
				Used: used, Limit: limit, Unit: field,
				Effect: "new " + field + " are rejected",
				Remedy: "raise " + field + " in the namespace's quota block",
			})
		}
	}
	return all
}

// compactEtcd is the shell command that frees etcd's space. It defragments even if the compaction fails, as it does
// when etcd is already compacted.
const compactEtcd = `etcdctl compact --physical "$(etcdctl get / -w fields | sed -n 's/^"Revision" : //p')"; ` +
	`etcdctl defrag --cluster --command-timeout 5m`

// etcdSpaceAlerts warns before the etcd that holds the state reaches its quota.
func (m *member) etcdSpaceAlerts() []client.Alert {
	etcd := m.external[client.StoreEtcd]
	if current, _ := m.engine.Current(); etcd == nil || current != client.StoreEtcd {
		return nil
	}

	space, known := etcd.Fullest()
	if !known || !capacity.Near(int(space.Used>>10), int(space.Quota>>10)) {
		return nil
	}

	return []client.Alert{{
		ID: "capacity/etcd", Code: "capacity", Severity: client.FactWarn,
		Summary: fmt.Sprintf("etcd is close to its quota of %d MiB", space.Quota>>20),
		Cause: fmt.Sprintf("the member at %s is %d%% full; when etcd is full, the servers reject every change, including deny intentions",
			space.Address, 100*space.Used/space.Quota),
		Remedy:  "as etcd's administrator, compact and defragment it",
		Command: compactEtcd,
	}}
}

package topic

import (
	"fmt"

	"github.com/meshd/meshd/server/state"
)

// itemDrain is the key of a node's drain in its node topic, if the drain closes sessions. An instance's drain has the key
// drain/NAMESPACE/SERVICE/ID.
const itemDrain = "drain"

// itemDrained is like itemDrain, but exists for every drain, including those that leave sessions open.
const itemDrained = "drained"

// drainItems publishes the drains of a node and its instances.
func (t *nodeSets) drainItems(node string, put func(string, []byte, uint64)) {
	publish := func(suffix string, rec state.Record[state.Drain]) {
		put(itemDrained+suffix, []byte("{}"), rec.Revision)
		if within := rec.Value.CloseSessionsWithin; rec.Err == nil && within > 0 {
			put(itemDrain+suffix, fmt.Appendf(nil, `{"close_sessions_within":%q}`, within.String()), rec.Revision)
		}
	}
	if rec, ok := state.NodeDrains.Get(t.snapshot, node); ok {
		publish("", rec)
	}
	for key, rec := range state.InstanceDrains.All(t.snapshot) {
		if key.Node == node {
			publish("/"+key.Service.String()+"/"+key.ID, rec)
		}
	}
}

// syncSpec updates a node's topic, if the node subscribes to it.
func (t *nodeSets) syncSpec(node string) {
	if t.specs[node] != nil {
		t.fillSpec(node)
	}
}

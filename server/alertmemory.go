package server

import (
	"context"
	"encoding/json"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

// alertsPerRecord is how many alerts fit in one store transaction.
const alertsPerRecord = 101

// alertMemory implements notify.Memory. A leader notes what it has sent in the store. What can't be stored goes in a handover, which the
// next leader takes.
type alertMemory struct {
	alerts *alerts
	leader bool
}

// sentKey is the key of one part of a receiver's open alerts. Older servers read only the first.
func sentKey(receiver string, part int) string {
	if part == 0 {
		return receiver
	}
	return receiver + "/" + strconv.Itoa(part)
}

// Told implements notify.Memory.
func (m alertMemory) Told(receiver string) []client.Alert {
	return m.withLinks(append(m.stored(receiver), m.alerts.handovers.Peek(receiver)...))
}

// HandedOver implements notify.Memory.
func (m alertMemory) HandedOver(receiver string) []client.Alert {
	if !m.leader {
		return nil
	}

	return m.withLinks(m.alerts.handovers.Take(receiver))
}

func (m alertMemory) withLinks(all []client.Alert) []client.Alert {
	for i := range all {
		recorded, _ := m.alerts.incidents.LastAlert(all[i].ID)
		all[i].Incident = recorded.Incident
		all[i].URL = m.alerts.linkTo(all[i].Incident)
	}

	return all
}

func (m alertMemory) stored(receiver string) (all []client.Alert) {
	for s, part := m.alerts.m.state.Snapshot(), 0; ; part++ {
		record, ok := state.SentAlerts.Get(s, sentKey(receiver, part))
		if !ok {
			return all
		}
		var told client.Alerts
		_ = json.Unmarshal(record.Raw, &told) // on error, the alerts are sent again
		all = append(all, told.Alerts...)
	}
}

// Remember implements notify.Memory.
func (m alertMemory) Remember(ctx context.Context, receiver string, open []client.Alert) (err error) {
	if m.leader {
		if err = m.store(ctx, receiver, open); err == nil {
			return nil
		}
	}

	severities := map[string]string{}
	for _, a := range m.stored(receiver) {
		severities[a.ID] = a.Severity
	}
	m.alerts.handovers.Put(receiver, slices.DeleteFunc(slices.Clone(open), func(a client.Alert) bool { return severities[a.ID] == a.Severity }))

	return err
}

func (m alertMemory) store(ctx context.Context, receiver string, open []client.Alert) error {
	st := m.alerts.m.state
	for part := 0; ; part++ {
		key, n := sentKey(receiver, part), min(len(open), alertsPerRecord)
		if _, stored := state.SentAlerts.Get(st.Snapshot(), key); n == 0 && !stored {
			return nil
		}
		raw, err := json.Marshal(client.Alerts{Alerts: open[:n]})
		if err == nil {
			_, err = st.Update(ctx, func(tx *state.Tx) error { return state.SentAlerts.PutRaw(tx, key, raw) })
		}
		if err != nil {
			return err
		}
		open = open[n:]
	}
}

// TeamOf implements notify.Memory.
func (m alertMemory) TeamOf(node string) string { return m.alerts.teamOfNode(node) }

// teamOfNode names a node's team by the namespaces whose services it may run.
func (a *alerts) teamOfNode(node string) string {
	record, _ := state.Nodes.Get(a.m.state.Snapshot(), node)
	namespaces := map[string]bool{}
	for _, pattern := range record.Value.Services {
		namespace, _, qualified := strings.Cut(pattern, "/")
		if !qualified {
			namespace = catalog.DefaultNamespace
		}
		namespaces[namespace] = true
	}
	return strings.Join(slices.Sorted(maps.Keys(namespaces)), " ")
}

package notify

import (
	"context"
	"encoding/json"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/incident"
	"github.com/meshd/meshd/server/state"
)

// alertsPerRecord is how many alerts fit in one store transaction.
const alertsPerRecord = 101

// ClusterMemory implements Memory. A leader notes what it has sent in the store. What can't be stored goes in a handover, which the
// next leader takes.
type ClusterMemory struct {
	State     *state.State
	Incidents *incident.Log
	Handovers *incident.Handovers
	// LinkTo returns the address of an incident in the web UI.
	LinkTo func(incident string) string
	Leader bool
}

// sentKey is the key of one part of a receiver's open alerts.
func sentKey(receiver string, part int) string {
	if part == 0 {
		return receiver
	}
	return receiver + "/" + strconv.Itoa(part)
}

// Told implements Memory.
func (m ClusterMemory) Told(receiver string) []client.Alert {
	return m.withLinks(append(m.stored(receiver), m.Handovers.Peek(receiver)...))
}

// HandedOver implements Memory.
func (m ClusterMemory) HandedOver(receiver string) []client.Alert {
	if !m.Leader {
		return nil
	}

	return m.withLinks(m.Handovers.Take(receiver))
}

func (m ClusterMemory) withLinks(all []client.Alert) []client.Alert {
	for i := range all {
		recorded, _ := m.Incidents.LastAlert(all[i].ID)
		all[i].Incident = recorded.Incident
		all[i].URL = m.LinkTo(all[i].Incident)
	}

	return all
}

func (m ClusterMemory) stored(receiver string) (all []client.Alert) {
	for s, part := m.State.Snapshot(), 0; ; part++ {
		record, ok := state.SentAlerts.Get(s, sentKey(receiver, part))
		if !ok {
			return all
		}
		var told client.Alerts
		_ = json.Unmarshal(record.Raw, &told) // on error, the alerts are sent again
		all = append(all, told.Alerts...)
	}
}

// Remember implements Memory.
func (m ClusterMemory) Remember(ctx context.Context, receiver string, open []client.Alert) (err error) {
	if m.Leader {
		if err = m.store(ctx, receiver, open); err == nil {
			return nil
		}
	}

	severities := map[string]string{}
	for _, a := range m.stored(receiver) {
		severities[a.ID] = a.Severity
	}
	m.Handovers.Put(receiver, slices.DeleteFunc(slices.Clone(open), func(a client.Alert) bool { return severities[a.ID] == a.Severity }))

	return err
}

func (m ClusterMemory) store(ctx context.Context, receiver string, open []client.Alert) error {
	st := m.State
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

// TeamOf implements Memory.
func (m ClusterMemory) TeamOf(node string) string { return TeamOf(m.State.Snapshot(), node) }

// TeamOf names a node's team by the namespaces whose services it may run.
func TeamOf(s *state.Snapshot, node string) string {
	record, _ := state.Nodes.Get(s, node)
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

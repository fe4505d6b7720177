package peering

import (
	"cmp"
	"crypto/sha256"
	"encoding/json"
	"maps"
	"slices"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/server/state"
)

// maxListedInstance bounds the JSON of one listed instance, and leaves room for the rest of its frame.
const maxListedInstance = maxFrame - 4<<10

// listingSender sends the instances that this mesh lists to a peer. Each stream starts with all of them.
type listingSender struct {
	stream *stream
	sent   map[catalog.Name]map[catalog.InstanceKey]ca.Hash
	at     *state.Snapshot // of the last update
}

// send sends the changes since the last call.
func (l *listingSender) send() error {
	first := l.at == nil

	at, changes, known := l.stream.cfg.State.Changes(cmp.Or(l.at, l.stream.base))
	if !l.stream.current(at, at) {
		return nil // the next tell ends the stream
	}
	l.at = at

	var frames []frame
	for name := range l.touched(changes, first || !known) {
		frames = append(frames, l.diff(name)...)
	}
	if len(frames) == 0 && !first {
		return nil
	}

	for _, f := range append(frames, frame{ListingCommit: true}) {
		if err := l.stream.wire.write(f); err != nil {
			return err
		}
	}

	return nil
}

// touched returns the services whose listings may have changed.
func (l *listingSender) touched(changes []state.Change, all bool) map[catalog.Name]bool {
	names := Touched(l.at, changes)

	for _, change := range changes {
		if _, ok := state.ExportChange(change); ok {
			all = true
		}

		if node, ok := keyOf(change, state.Nodes.Key, state.NodeStatuses.Key); ok {
			for key := range l.at.InstancesOn(node) {
				names[key.Service] = true
			}
		}
	}

	if all {
		for key := range state.Instances.All(l.at) {
			names[key.Service] = true
		}
		for name := range l.sent {
			names[name] = true
		}
	}

	return names
}

// diff returns the frames that bring the peer's copy of a service up to date, and records them as sent.
func (l *listingSender) diff(name catalog.Name) (frames []frame) {
	before := l.sent[name]
	after := map[catalog.InstanceKey]ca.Hash{}

	if state.Listed(l.at, name, l.stream.peer) {
		for key, record := range l.at.InstancesOf(name) {
			value := l.encode(key, record.Value)

			after[key] = sha256.Sum256(value)
			if after[key] != before[key] {
				frames = append(frames, frame{Instance: &key, Value: value})
			}
		}
	}

	for key := range before {
		if _, ok := after[key]; !ok {
			frames = append(frames, frame{Instance: &key})
		}
	}

	l.sent[name] = after
	if len(after) == 0 {
		delete(l.sent, name)
	}

	return frames
}

// encode returns the JSON of a peers.ListedInstance.
func (l *listingSender) encode(key catalog.InstanceKey, instance catalog.Instance) []byte {
	status := l.stream.cfg.InstanceStatus(l.at, key)
	node, _ := state.Nodes.Get(l.at, key.Node)
	service, _ := state.Services.Get(l.at, key.Service)
	defaultPort, _ := service.Value.Port("")

	// As in local queries, an instance can't take the name of a service that its node or job may not run.
	if application := instance.Meta[consul.MetaApplication]; application != "" {
		mayRun := node.Value.MayRun(consul.Name(key.Service.Namespace, application))
		if !mayRun || instance.Tenancy != (catalog.Tenancy{}) {
			instance.Meta = maps.Clone(instance.Meta)
			delete(instance.Meta, consul.MetaApplication)
		}
	}

	value, _ := json.Marshal(peers.ListedInstance{ // every part was decoded from JSON
		Instance:    withoutRouting(instance),
		Status:      status.InstanceStatus,
		Stale:       status.Stale,
		Down:        status.Down,
		DefaultPort: defaultPort.Name,
		Node:        &catalog.Node{Name: key.Node, Labels: node.Value.Labels},
	})
	if len(value) > maxListedInstance {
		return []byte("{}") // the peer reports it as invalid, and keeps the stream
	}

	return value
}

// withoutRouting returns an instance without the fields that only proxies use.
func withoutRouting(instance catalog.Instance) catalog.Instance {
	instance.MeshGateway = nil
	instance.Binding = ""
	instance.Listing.Captured = false

	instance.Ports = slices.Clone(instance.Ports)
	for i := range instance.Ports {
		instance.Ports[i].ServerName = ""
	}

	return instance
}

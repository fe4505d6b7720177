package peering

import (
	"cmp"
	"crypto/sha256"
	"encoding/json"
	"errors"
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
	quota  *quota
	// listed has the instances that the peer may look up, even if their service is withheld.
	listed map[catalog.Name]map[catalog.InstanceKey]listedDigest
	at     *state.Snapshot // of the last update
}

type listedDigest struct {
	hash ca.Hash
	size footprint
}

func newListingSender(st *stream) *listingSender {
	return &listingSender{
		stream: st,
		quota:  newQuota(footprint{count: maxListingInstances, bytes: maxListingBytes}),
		listed: map[catalog.Name]map[catalog.InstanceKey]listedDigest{},
	}
}

// send sends the changes since the last call.
func (l *listingSender) send() error {
	first := l.at == nil

	at, changes, known := l.stream.cfg.State.Changes(cmp.Or(l.at, l.stream.base))
	if at == l.at {
		return nil
	}
	if !l.stream.current(at, at) {
		return nil // the next tell ends the stream
	}
	l.at = at

	var frames []frame
	for key := range l.touched(changes, first || !known) {
		if value, changed := l.update(key); changed {
			frames = append(frames, frame{Instance: &key, Value: value})
		}
	}

	// An older peer would report a withheld service as absent. It gets everything, and fails all lookups if that is too much.
	if pairing, _ := state.Pairings.Get(at, l.stream.peer); pairing.Value.Site.FeatureLevel >= peers.PartialListingLevel {
		frames = l.applyQuota(frames)
	} else if len(l.quota.withheld) > 0 {
		return errors.New("the peer was downgraded, and needs the whole listing")
	}

	if len(frames) == 0 && !first {
		return nil
	}

	return l.stream.wire.writeAll(append(frames, frame{ListingCommit: true}))
}

// touched returns the instances whose listings may have changed. A change to one instance must not cost as much as its
// whole service, or a deployment of a large service would delay every other listing.
func (l *listingSender) touched(changes []state.Change, all bool) map[catalog.InstanceKey]bool {
	keys := map[catalog.InstanceKey]bool{}
	services := map[catalog.Name]bool{}

	for _, c := range changes {
		if key, ok := keyOf(c, state.Instances.Key, state.InstanceStatuses.Key, state.InstanceDrains.Key); ok {
			keys[key] = true
		} else if node, ok := keyOf(c, state.Nodes.Key, state.NodeStatuses.Key, state.Leases.Key, state.NodeDrains.Key); ok {
			for key := range l.at.InstancesOn(node) {
				keys[key] = true
			}
		} else if name, ok := keyOf(c, state.Services.Key, state.ImplicitServices.Key); ok {
			services[name] = true
		} else if _, ok := state.ExportChange(c); ok {
			all = true
		}
	}

	if all {
		for key := range state.Instances.All(l.at) {
			services[key.Service] = true
		}
		for name := range l.listed {
			services[name] = true
		}
	}

	for name := range services {
		for key := range l.at.InstancesOf(name) {
			keys[key] = true
		}
		for key := range l.listed[name] {
			keys[key] = true
		}
	}

	return keys
}

// update records an instance's current value, which is nil if it isn't listed, and reports whether it has changed.
func (l *listingSender) update(key catalog.InstanceKey) (value []byte, changed bool) {
	var after listedDigest

	if record, ok := state.Instances.Get(l.at, key); ok && state.Listed(l.at, key.Service, l.stream.peer) {
		value = l.encode(key, record.Value)
		after = listedDigest{hash: sha256.Sum256(value), size: footprint{count: 1, bytes: len(value) + len(key.String())}}
	}

	instances := l.listed[key.Service]

	before := instances[key]
	if after == before {
		return nil, false
	}

	l.quota.set(key.Service, l.quota.sizes[key.Service].minus(before.size).plus(after.size))

	switch {
	case value == nil && len(instances) == 1:
		delete(l.listed, key.Service)
	case value == nil:
		delete(instances, key)
	case instances == nil:
		l.listed[key.Service] = map[catalog.InstanceKey]listedDigest{key: after}
	default:
		instances[key] = after
	}

	return value, true
}

// applyQuota withholds the largest services until the others fit, and returns the frames to send instead.
func (l *listingSender) applyQuota(frames []frame) []frame {
	toggled := l.quota.settle(func(catalog.Name) int { return 0 })

	frames = slices.DeleteFunc(frames, func(f frame) bool {
		return toggled[f.Instance.Service] || l.quota.withheld[f.Instance.Service]
	})

	for name := range toggled {
		if l.quota.withheld[name] {
			frames = append(frames, frame{Withheld: name})
			continue
		}

		frames = append(frames, frame{Relisted: name})
		for key, record := range l.at.InstancesOf(name) {
			if _, ok := l.listed[name][key]; ok {
				frames = append(frames, frame{Instance: &key, Value: l.encode(key, record.Value)})
			}
		}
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

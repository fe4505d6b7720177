// Package view maintains the host's local copy of the mesh state: the latest value of each catalog
// topic that it subscribes to.
//
// Updates arrive in batches over a single stream to one server. Each batch produces a new immutable
// Snapshot, so readers never see a partial batch. Within one store generation, state never moves
// backward: if a server lags behind the previous one, the view ignores its values and requests a
// resync. A new generation, created by a restore or a migration, replaces the content topic by topic
// as the server sends it.
//
// Each message includes a digest of the content that this host should have. A snapshot that matches
// the digest gets a Confirmation, and a mismatch triggers a resync.
//
// The latest snapshot is saved to disk, so a host that restarts while no server is reachable still
// enforces its last known policy. Age reports how old that policy is.
package view

import (
	"cmp"
	"iter"
	"maps"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/meshpb"
)

// Topic identifies a part of the catalog; server/meshpb/mesh.proto describes what each kind contains.
// It is comparable.
type Topic struct {
	Kind   string `json:"kind"`
	Name   string `json:"name,omitempty"`
	Source string `json:"source,omitempty"`
}

// Roots is the topic for the trusted root certificates.
func Roots() Topic { return Topic{Kind: "roots"} }

// CA is the topic for revoked keys and the current root rotation step.
func CA() Topic { return Topic{Kind: "ca"} }

// Bundles is the topic for federated trust domains and JWT-SVID keys.
func Bundles() Topic { return Topic{Kind: "bundles"} }

// Egress is the topic for egress rules.
func Egress() Topic { return Topic{Kind: "egress"} }

// Node is the topic for this host's own node record.
func Node() Topic { return Topic{Kind: "node"} }

// Servers is the topic for the servers' addresses.
func Servers() Topic { return Topic{Kind: "servers"} }

// Intentions is the topic for the intentions that apply to a local service.
func Intentions(destination catalog.Name) Topic {
	return Topic{Kind: "intentions", Name: destination.String()}
}

// Traffic is the topic for the service policy and route of a local service.
func Traffic(service catalog.Name) Topic { return Topic{Kind: "traffic", Name: service.String()} }

// Upstream is the topic for an upstream of a local service.
func Upstream(source, destination catalog.Name) Topic {
	return Topic{Kind: "upstream", Name: destination.String(), Source: source.String()}
}

// Compare orders topics by kind, name and source.
func (t Topic) Compare(other Topic) int {
	return cmp.Or(cmp.Compare(t.Kind, other.Kind), cmp.Compare(t.Name, other.Name), cmp.Compare(t.Source, other.Source))
}

// Wire returns the topic's protobuf form.
func (t Topic) Wire() *meshpb.Topic {
	return &meshpb.Topic{Kind: t.Kind, Name: t.Name, Source: t.Source}
}

// TopicOf is the inverse of Topic.Wire.
func TopicOf(t *meshpb.Topic) Topic {
	return Topic{Kind: t.GetKind(), Name: t.GetName(), Source: t.GetSource()}
}

// Snapshot is the content of all topics at one point in time. It is immutable, and the zero value is
// empty.
type Snapshot struct {
	position catalog.Position
	topics   topicMap
	// followed is the position of the stream's last message; see content.follows.
	followed  catalog.Position
	directory *Directory

	confirmation Confirmation
}

// content is the JSON of one topic's items by key. Its map is never changed once
// a Snapshot has it.
type content struct {
	position catalog.Position
	items    map[string][]byte
	digest   meshpb.Digest // of items; only kept for topics that a stream has reset
	// follows is set while a stream keeps the topic up to date. It is then also current at Snapshot.followed.
	follows bool
}

// positionOf returns the newest position at which some content of the snapshot is known to be current.
func (s *Snapshot) positionOf(held content) catalog.Position {
	if held.follows && s.followed.After(held.position) {
		return s.followed
	}

	return held.position
}

// pin records a topic's current position, and sets whether it follows the stream from now on. s must not be published yet.
func (s *Snapshot) pin(topic Topic, follows bool) {
	if held, ok := s.topics.lookup(topic); ok && held.follows {
		held.position, held.follows = s.positionOf(held), follows
		s.topics.set(topic, held)
	}
}

// put replaces an item, or deletes it if data is empty.
func (c *content) put(key string, data []byte) {
	c.digest.Remove(key, c.items[key])
	c.digest.Add(key, data)
	if len(data) == 0 {
		delete(c.items, key)
	} else {
		c.items[key] = data
	}
}

// NewSnapshot returns a snapshot of the given items, which the caller must not
// change afterwards.
func NewSnapshot(position catalog.Position, topics map[Topic]map[string][]byte) *Snapshot {
	s := &Snapshot{position: position}
	for topic, items := range topics {
		s.topics.set(topic, content{position: position, items: items})
	}
	s.renewDirectory()
	return s
}

// Position is the newest position that a server sent. No topic is known to have
// newer values.
func (s *Snapshot) Position() catalog.Position { return s.position }

// Has reports whether a server ever sent the topic. If not, its content is
// unknown rather than empty.
func (s *Snapshot) Has(topic Topic) bool {
	_, ok := s.topics.lookup(topic)
	return ok
}

// Len returns the number of topics.
func (s *Snapshot) Len() int { return s.topics.size }

// Items yields a topic's keys, sorted, and the JSON that the server sent, byte
// for byte. The bytes must not be changed.
func (s *Snapshot) Items(topic Topic) iter.Seq2[string, []byte] {
	return func(yield func(string, []byte) bool) {
		items := s.topics.get(topic).items
		for _, key := range slices.Sorted(maps.Keys(items)) {
			if !yield(key, items[key]) {
				return
			}
		}
	}
}

// Get returns one item of a topic.
func (s *Snapshot) Get(topic Topic, key string) ([]byte, bool) {
	data, ok := s.topics.get(topic).items[key]
	return data, ok
}

// Shares reports whether no batch has touched a topic between two snapshots.
func (s *Snapshot) Shares(other *Snapshot, topic Topic) bool {
	return sameMap(s.topics.get(topic).items, other.topics.get(topic).items)
}

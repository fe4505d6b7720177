package view

import (
	"iter"
	"maps"
	"reflect"
)

// topicShards keeps a shard at a few dozen topics on the largest hosts.
const topicShards = 128

// topicMap holds the content of a snapshot's topics. Copies share the shards that neither has changed, so copying and comparing them
// takes time in proportion to the change. The zero value is empty.
type topicMap struct {
	shards [topicShards]map[Topic]content
	// owned marks the shards that were created for this copy, and may be modified until it is published.
	owned [topicShards]bool
	size  int
}

// shardOf returns the FNV-1a hash of a topic's names, reduced to a shard.
func shardOf(topic Topic) uint32 {
	hash := uint32(2166136261)
	for _, name := range [...]string{topic.Name, topic.Source} {
		for i := range len(name) {
			hash = (hash ^ uint32(name[i])) * 16777619
		}
	}

	return (hash ^ hash>>16) % topicShards
}

// clone returns a copy that may be modified. m must not be modified afterward.
func (m *topicMap) clone() topicMap { return topicMap{shards: m.shards, size: m.size} }

func (m *topicMap) lookup(topic Topic) (content, bool) {
	held, ok := m.shards[shardOf(topic)][topic]
	return held, ok
}

// get returns the zero content for a missing topic.
func (m *topicMap) get(topic Topic) content { return m.shards[shardOf(topic)][topic] }

func (m *topicMap) set(topic Topic, held content) {
	shard := m.writable(topic)

	m.size -= len(shard)
	shard[topic] = held
	m.size += len(shard)
}

func (m *topicMap) delete(topic Topic) {
	shard := m.writable(topic)

	m.size -= len(shard)
	delete(shard, topic)
	m.size += len(shard)
}

func (m *topicMap) writable(topic Topic) map[Topic]content {
	i := shardOf(topic)

	if !m.owned[i] {
		shard := make(map[Topic]content, len(m.shards[i])+1)
		maps.Copy(shard, m.shards[i])
		m.shards[i], m.owned[i] = shard, true
	}

	return m.shards[i]
}

// all yields the topics in no particular order. The caller may replace or delete the one that it was just given.
func (m *topicMap) all() iter.Seq2[Topic, content] {
	return func(yield func(Topic, content) bool) {
		for i := range m.shards {
			for topic, held := range m.shards[i] {
				if !yield(topic, held) {
					return
				}
			}
		}
	}
}

// touched yields the topics that were added, removed or written to since an earlier version.
func (m *topicMap) touched(before *topicMap) iter.Seq[Topic] {
	return func(yield func(Topic) bool) {
		for i, shard := range &m.shards {
			if sameMap(shard, before.shards[i]) {
				continue
			}

			for topic := range differingKeys(before.shards[i], shard, func(a, b content) bool { return sameMap(a.items, b.items) }) {
				if !yield(topic) {
					return
				}
			}
		}
	}
}

func sameMap[K comparable, V any](a, b map[K]V) bool {
	return reflect.ValueOf(a).Pointer() == reflect.ValueOf(b).Pointer()
}

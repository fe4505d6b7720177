package view

import (
	"fmt"
	"maps"
	"strings"

	"github.com/meshd/meshd/server/meshpb"
)

// resumption offers the server the content that the host held when a stream started, and restores the parts that the server matched.
// The zero value offers nothing.
//
// A topic is offered at most once per stream, so a match can only refer to one offer, however subscriptions and batches interleave.
type resumption struct {
	generation string
	// held has the items of the topics that haven't been offered yet.
	held map[Topic]map[string][]byte
	// offered has the sections, by prefix, of the topics whose first batch hasn't arrived.
	offered map[Topic]map[string]*meshpb.Buckets
}

func newResumption(from *Snapshot) resumption {
	r := resumption{
		generation: from.position.Generation,
		held:       map[Topic]map[string][]byte{},
		offered:    map[Topic]map[string]*meshpb.Buckets{},
	}

	for topic, held := range from.topics.all() {
		if held.position.Generation == r.generation {
			r.held[topic] = held.items
		}
	}

	// After a restart, only the directory has the addresses.
	if from.directory != nil && !from.Has(Addresses()) {
		r.held[Addresses()] = from.directory.items
	}

	return r
}

// addOffers adds the hashes of the requested topics that haven't been offered yet.
func (r *resumption) addOffers(request *meshpb.Subscribe) {
	for index, wire := range request.GetTopics() {
		topic := TopicOf(wire)
		if len(r.held[topic]) == 0 {
			continue
		}

		r.offered[topic] = map[string]*meshpb.Buckets{}

		for prefix, items := range sectionsOf(topic, r.held[topic]) {
			buckets := meshpb.NewBuckets(meshpb.BucketCount(len(items)), maps.All(items))
			r.offered[topic][prefix] = buckets
			request.Offers = append(request.Offers, &meshpb.Offer{Topic: uint32(index), Prefix: prefix, Hashes: buckets.Hashes})
		}

		request.Generation = r.generation
		delete(r.held, topic)
	}
}

// restore returns the content that a topic has after a reset: the offered items that the server matched, if any.
func (r *resumption) restore(topic Topic, matches []*meshpb.Match) (content, error) {
	sections := r.offered[topic]
	delete(r.offered, topic)

	restored := content{items: map[string][]byte{}}

	for _, match := range matches {
		buckets := sections[match.GetPrefix()]
		if buckets == nil {
			return content{}, fmt.Errorf("%w: topic %v was resumed from content that this host didn't offer", ErrProtocol, topic)
		}

		for index, entries := range buckets.Entries {
			if !match.Has(index) {
				continue
			}

			for _, entry := range entries {
				restored.put(match.GetPrefix()+entry.Key, entry.JSON)
			}
		}
	}

	return restored, nil
}

// matchesOf groups a batch's matches by the index of their reset.
func matchesOf(batch *meshpb.Batch) map[int][]*meshpb.Match {
	matches := map[int][]*meshpb.Match{}

	for _, match := range batch.GetMatches() {
		index := int(match.GetTopic())
		matches[index] = append(matches[index], match)
	}

	return matches
}

// sectionsOf groups a topic's items by the prefix of the included service that they belong to, and removes it from their keys. The server
// authorizes and hashes each service separately.
func sectionsOf(topic Topic, items map[string][]byte) map[string]map[string][]byte {
	if topic.Kind != "upstream" && topic.Kind != "gateway" {
		return map[string]map[string][]byte{"": items}
	}

	sections := map[string]map[string][]byte{}

	for key, data := range items {
		prefix, rest := cutSection(key)
		if sections[prefix] == nil {
			sections[prefix] = map[string][]byte{}
		}

		sections[prefix][rest] = data
	}

	return sections
}

// cutSection splits a key after other/NS/SERVICE/ or peer/PEER/NS/SERVICE/. The prefix of any other key is empty.
func cutSection(key string) (prefix, rest string) {
	segments := 0

	switch {
	case strings.HasPrefix(key, "other/"):
		segments = 3
	case strings.HasPrefix(key, "peer/"):
		segments = 4
	}

	rest = key
	for range segments {
		_, rest, _ = strings.Cut(rest, "/")
	}

	return strings.TrimSuffix(key, rest), rest
}

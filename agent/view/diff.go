package view

import (
	"bytes"
	"iter"
	"maps"
	"strings"

	"github.com/meshd/meshd/internal/changes"
)

// itemStaleCallers is the key of the item in a traffic topic that lists the callers on stale nodes.
const itemStaleCallers = "stale-callers"

// Unsorted is like Items, but yields the items in no particular order, which is faster.
func (s *Snapshot) Unsorted(topic Topic) iter.Seq2[string, []byte] {
	return maps.All(s.topics.get(topic).items)
}

// TouchedTopics yields the topics that were added, removed or written to since an earlier snapshot.
func (s *Snapshot) TouchedTopics(before *Snapshot) iter.Seq[Topic] {
	return s.topics.touched(&before.topics)
}

// ChangedKeys yields the keys of a topic's items that were added, removed or changed since an earlier snapshot.
func (s *Snapshot) ChangedKeys(before *Snapshot, topic Topic) iter.Seq[string] {
	return differingKeys(before.topics.get(topic).items, s.topics.get(topic).items, bytes.Equal)
}

func differingKeys[K comparable, V any](before, after map[K]V, equal func(a, b V) bool) iter.Seq[K] {
	return func(yield func(K) bool) {
		kept := 0

		for key, value := range after {
			old, existed := before[key]
			if existed {
				kept++
			}

			if (!existed || !equal(old, value)) && !yield(key) {
				return
			}
		}

		if kept == len(before) {
			return
		}

		for key := range before {
			if _, ok := after[key]; !ok && !yield(key) {
				return
			}
		}
	}
}

// SplitKey splits the prefix "other/NAMESPACE/SERVICE/" off an item's key, if it has one.
func SplitKey(key string) (prefix, rest string) {
	parts := strings.SplitN(key, "/", 4)
	if len(parts) < 4 || parts[0] != "other" {
		return "", key
	}

	return strings.TrimSuffix(key, parts[3]), parts[3]
}

// isEndpointItem reports whether an item only describes where instances run, and their health. It is false for unknown items.
func isEndpointItem(topic Topic, key string) bool {
	switch topic.Kind {
	case "listed":
		return true
	case "traffic":
		return key == itemStaleCallers
	case "import":
		return key == "import"
	case "upstream", "instances", "gateway":
		_, rest := SplitKey(key)
		kind, _, _ := strings.Cut(rest, "/")

		return kind == "instance" || kind == "status" || kind == "lease" || kind == "returning" || kind == "callers"
	default:
		return false
	}
}

// contentSignals wake only the followers that a change may concern.
type contentSignals struct {
	content, settings, directory, listing changes.Signal
}

// ContentChanged is like Changed, but ignores snapshots that only have a newer position or confirmation.
func (v *View) ContentChanged() <-chan struct{} { return v.signals.content.Next() }

// SettingsChanged is like ContentChanged, but also ignores the items that change often: endpoints, intentions and virtual addresses.
// Adding or removing a topic always counts. So does a service's first stale caller, which makes the host respond to readiness probes.
func (v *View) SettingsChanged() <-chan struct{} { return v.signals.settings.Next() }

// DirectoryChanged is like Changed, for Snapshot.Directory.
func (v *View) DirectoryChanged() <-chan struct{} { return v.signals.directory.Next() }

// ListingChanged is like Changed, for Snapshot.Listing.
func (v *View) ListingChanged() <-chan struct{} { return v.signals.listing.Next() }

func (c *contentSignals) announce(before, after *Snapshot) {
	c.content.Announce()

	if before.directory != after.directory {
		c.directory.Announce()
	}

	if !after.Shares(before, Listed()) {
		c.listing.Announce()
	}

	if settingsDiffer(before, after) {
		c.settings.Announce()
	}
}

func (c *contentSignals) announceAll() {
	c.content.Announce()
	c.settings.Announce()
	c.directory.Announce()
	c.listing.Announce()
}

func settingsDiffer(before, after *Snapshot) bool {
	for topic := range after.TouchedTopics(before) {
		if before.Has(topic) != after.Has(topic) {
			return true
		}

		if topic == Addresses() { // it is as large as the mesh
			if !bytes.Equal(before.topics.get(topic).items[itemRanges], after.topics.get(topic).items[itemRanges]) {
				return true
			}

			continue
		}

		for key := range after.ChangedKeys(before, topic) {
			_, existed := before.Get(topic, key)
			if key == itemStaleCallers && !existed {
				return true
			}

			isIntention := topic.Kind == "intentions" && key != "admission"
			if !isIntention && !isEndpointItem(topic, key) {
				return true
			}
		}
	}

	return false
}

// TouchedServices is like TouchedTopics, but yields the services, as "namespace/service", of the Intentions and Traffic topics.
func (s *Snapshot) TouchedServices(before *Snapshot) iter.Seq[string] {
	return func(yield func(string) bool) {
		for topic := range s.TouchedTopics(before) {
			if (topic.Kind == "intentions" || topic.Kind == "traffic") && !yield(topic.Name) {
				return
			}
		}
	}
}

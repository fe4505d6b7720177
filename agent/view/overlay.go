package view

import (
	"iter"
	"maps"
)

// An Overlay returns a snapshot with corrections that this host has found out for itself. It must not call the View.
type Overlay func(reported *Snapshot) *Snapshot

// SetOverlay applies an overlay to every result of Snapshot, or removes it if it is nil. An overlay is neither saved nor compared with
// the server's digest.
func (v *View) SetOverlay(overlay Overlay) {
	v.mu.Lock()
	defer v.mu.Unlock()

	v.overlay = overlay
	v.overlaid = nil
	v.signals.announceAll()
	v.changed.Announce()
}

// Reported is like Snapshot, but returns only what the servers sent.
func (v *View) Reported() *Snapshot {
	v.mu.Lock()
	defer v.mu.Unlock()

	return v.snapshot
}

// Topics yields the snapshot's topics, in no particular order.
func (s *Snapshot) Topics() iter.Seq[Topic] { return s.topics.touched(&topicMap{}) }

// Edits are new values for items, by topic and key. A nil value deletes its item.
type Edits map[Topic]map[string][]byte

// Set adds an edit.
func (e Edits) Set(topic Topic, key string, value []byte) {
	if e[topic] == nil {
		e[topic] = map[string][]byte{}
	}

	e[topic][key] = value
}

// With returns the snapshot with the edits applied. s is not modified.
func (s *Snapshot) With(edits Edits) *Snapshot {
	if len(edits) == 0 {
		return s
	}

	next := s.copyAt(s.position)

	for topic, values := range edits {
		edited := next.topics.get(topic)
		edited.items = maps.Collect(maps.All(edited.items))

		for key, value := range values {
			edited.put(key, value)
		}

		next.topics.set(topic, edited)
	}

	return next
}

package peering

import (
	"crypto/sha256"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/state"
)

// An exportChange is a service's new value, or nil if it is no longer exported.
type exportChange struct {
	value  []byte
	digest ca.Hash
}

// exportFrames returns the frames that bring the peer's copies of some services up to date, and records them as sent.
// It withholds what the peer would reject, because the peer would end the stream and stop updating every other service.
func (s *sender) exportFrames(at *state.Snapshot, names map[catalog.Name]bool) (frames []frame) {
	changes := map[catalog.Name]exportChange{}

	for name := range names {
		change := s.encodeExport(at, name)
		s.quota.set(name, s.exportSize(name, change))

		if s.differs(name, change) {
			changes[name] = change
		}
	}

	// A service that the peer already calls must not lose its place to a new one, or to one that has grown.
	toggled := s.quota.settle(func(name catalog.Name) int {
		const added, updated, unchanged = 0, 1, 2

		if _, has := s.has[name]; !has {
			return added
		}
		if _, ok := changes[name]; ok {
			return updated
		}

		return unchanged
	})

	for name := range toggled {
		changes[name] = s.encodeExport(at, name)
	}

	if len(toggled) > 0 {
		s.withheld.Store(new(summarize(s.quota.withheld)))
	}

	for name, change := range changes {
		if s.quota.withheld[name] {
			change = exportChange{}
		}

		if !s.differs(name, change) {
			continue
		}

		frames = append(frames, frame{Service: name, Value: change.value})

		s.has[name] = change.digest
		if change.value == nil {
			delete(s.has, name)
		}
	}

	return frames
}

func (s *sender) encodeExport(at *state.Snapshot, name catalog.Name) exportChange {
	value := s.export(at, name)

	return exportChange{value: value, digest: sha256.Sum256(value)}
}

// differs reports whether the peer has something else for a service.
func (s *sender) differs(name catalog.Name, change exportChange) bool {
	digest, has := s.has[name]
	if change.value == nil {
		return has
	}

	return !has || digest != change.digest
}

// exportSize returns what a service takes of the peer's limits. One that exceeds a limit of its own can never fit.
func (s *sender) exportSize(name catalog.Name, change exportChange) footprint {
	if change.value == nil {
		return footprint{}
	}

	if s.differs(name, change) {
		if _, err := clean(name, change.value); err != nil {
			return footprint{count: 1, bytes: maxCatalog + 1}
		}
	}

	return footprint{count: 1, bytes: len(change.value)}
}

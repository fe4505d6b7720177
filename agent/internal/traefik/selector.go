package traefik

import (
	"cmp"
	"maps"
	"slices"
	"sync"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
)

// Selector remembers which instances have opted in, so that only changed ones have their tags parsed. The zero value is ready to use.
// It is safe for concurrent use.
type Selector struct {
	mu       sync.Mutex
	services []source.Service
	included map[string]source.Service // by source.Key
}

// Targets returns the same as the function Targets. services must be sorted by source.Key, and ByDefault must never change.
func (s *Selector) Targets(settings Settings, services []source.Service) ([]Target, []catalog.Problem) {
	s.mu.Lock()
	defer s.mu.Unlock()

	if s.included == nil {
		s.included = map[string]source.Service{}
	}

	for old, instance := range source.Diff(s.services, services) {
		key := source.Key(cmp.Or(instance, old).Definition)

		delete(s.included, key)

		if instance != nil && settings.Includes(*instance) {
			s.included[key] = *instance
		}
	}

	s.services = services

	var included []source.Service
	for _, key := range slices.Sorted(maps.Keys(s.included)) {
		included = append(included, s.included[key])
	}

	return Targets(settings, included)
}

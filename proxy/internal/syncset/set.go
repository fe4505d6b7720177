// Package syncset provides a set that is safe for concurrent use.
package syncset

import (
	"maps"
	"slices"
	"sync"
)

// Set holds live connections. It takes its lock when a connection starts and ends, not per
// request. The zero set is empty.
type Set[T comparable] struct {
	mu    sync.Mutex
	items map[T]struct{}
}

// Add adds an item.
func (s *Set[T]) Add(item T) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.items == nil {
		s.items = map[T]struct{}{}
	}
	s.items[item] = struct{}{}
}

// Remove deletes item, and reports whether it was in the set. Of several concurrent calls, only one returns true.
func (s *Set[T]) Remove(item T) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	_, found := s.items[item]
	delete(s.items, item)
	return found
}

// Has reports whether the set contains an item.
func (s *Set[T]) Has(item T) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	_, found := s.items[item]
	return found
}

// Len returns the number of items.
func (s *Set[T]) Len() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.items)
}

// All returns a copy of what is in the set now.
func (s *Set[T]) All() []T {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Collect(maps.Keys(s.items))
}

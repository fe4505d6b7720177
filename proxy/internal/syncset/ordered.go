package syncset

import (
	"container/list"
	"sync"
)

// maxSpared limits the work of one call to Ordered.Evict.
const maxSpared = 16

// Ordered is a set that can evict its oldest items. It is safe for concurrent use, and the zero value is empty.
type Ordered[T comparable] struct {
	mu       sync.Mutex
	order    list.List // of T, oldest first
	elements map[T]*list.Element
}

// Add adds an item as the newest one, unless it is in the set.
func (s *Ordered[T]) Add(item T) {
	s.mu.Lock()
	defer s.mu.Unlock()

	if s.elements == nil {
		s.elements = map[T]*list.Element{}
	}

	if s.elements[item] == nil {
		s.elements[item] = s.order.PushBack(item)
	}
}

// Remove deletes item, and reports whether it was in the set. It returns false for an item that was evicted.
func (s *Ordered[T]) Remove(item T) bool {
	s.mu.Lock()
	defer s.mu.Unlock()

	element, found := s.elements[item]
	if found {
		s.order.Remove(element)
		delete(s.elements, item)
	}

	return found
}

// Evict removes and returns the oldest items until at most limit are left. An item for which spare returns true
// becomes the newest instead, and Evict gives up after a few of those. spare may be nil, and must not use the set.
func (s *Ordered[T]) Evict(limit int, spare func(T) bool) (evicted []T) {
	s.mu.Lock()
	defer s.mu.Unlock()

	for spared := 0; len(s.elements) > limit && spared < maxSpared; {
		oldest := s.order.Front()
		item, _ := oldest.Value.(T)

		if spare != nil && spare(item) {
			s.order.MoveToBack(oldest)
			spared++

			continue
		}

		s.order.Remove(oldest)
		delete(s.elements, item)
		evicted = append(evicted, item)
	}

	return evicted
}

// Len returns the number of items.
func (s *Ordered[T]) Len() int {
	s.mu.Lock()
	defer s.mu.Unlock()

	return len(s.elements)
}

// All returns a copy of the items, oldest first.
func (s *Ordered[T]) All() []T {
	s.mu.Lock()
	defer s.mu.Unlock()

	items := make([]T, 0, len(s.elements))
	for element := s.order.Front(); element != nil; element = element.Next() {
		item, _ := element.Value.(T)
		items = append(items, item)
	}

	return items
}

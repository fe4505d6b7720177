// Package dormancy provides a table of connections that keeps the idle ones in buckets by due time, so that a periodic sweep
// spends no time on them.
package dormancy

import (
	"sync"
	"sync/atomic"
	"time"
)

// Table is a set of items that are either awake or dormant. It is safe for concurrent use, and the zero value is empty.
// Due times follow the wall clock, as certificates do.
type Table[T any] struct {
	mu      sync.Mutex
	size    int
	awake   list[T]
	buckets map[int64]*list[T] // by Unix second
}

// Entry is an item's place in a Table. Make it a field of the item. The zero value is in no table.
type Entry[T any] struct {
	dormant atomic.Bool
	table   *Table[T]

	// The table's lock guards the remaining fields.
	item       T
	until      int64    // in Unix nanoseconds
	list       *list[T] // nil unless it is in the table
	prev, next *Entry[T]
}

// Add adds an item, which starts out awake. e must be in no table.
func (t *Table[T]) Add(e *Entry[T], item T) {
	t.mu.Lock()
	defer t.mu.Unlock()

	e.table, e.item = t, item
	t.size++
	t.awake.push(e)
}

// Remove removes an item, and reports whether it was in the table. Of several concurrent calls, only one returns true.
func (t *Table[T]) Remove(e *Entry[T]) bool {
	t.mu.Lock()
	defer t.mu.Unlock()

	if e.list == nil {
		return false
	}

	t.size--
	e.unlink()
	e.dormant.Store(false)

	return true
}

// Has reports whether an item is in the table.
func (t *Table[T]) Has(e *Entry[T]) bool {
	t.mu.Lock()
	defer t.mu.Unlock()

	return e.list != nil
}

// Len returns the number of items.
func (t *Table[T]) Len() int {
	t.mu.Lock()
	defer t.mu.Unlock()

	return t.size
}

// All returns all items, including the dormant ones.
func (t *Table[T]) All() []T {
	t.mu.Lock()
	defer t.mu.Unlock()

	items := t.awake.appendTo(make([]T, 0, t.size))
	for _, bucket := range t.buckets {
		items = bucket.appendTo(items)
	}

	return items
}

// Due wakes the items whose time has come, and returns all that are awake.
func (t *Table[T]) Due(now time.Time) []T {
	t.mu.Lock()
	defer t.mu.Unlock()

	for second, bucket := range t.buckets {
		if second > now.Unix() {
			continue
		}

		for e := bucket.first; e != nil; {
			next := e.next
			if e.until <= now.UnixNano() {
				t.wakeLocked(e)
			}

			e = next
		}

		if bucket.first == nil {
			delete(t.buckets, second)
		}
	}

	return t.awake.appendTo(nil)
}

// WakeAll wakes every item.
func (t *Table[T]) WakeAll() {
	t.mu.Lock()
	defer t.mu.Unlock()

	for _, bucket := range t.buckets {
		for bucket.first != nil {
			t.wakeLocked(bucket.first)
		}
	}

	clear(t.buckets)
}

func (t *Table[T]) wakeLocked(e *Entry[T]) {
	e.unlink()
	e.dormant.Store(false)
	t.awake.push(e)
}

// Sleep makes an item dormant until the given time, if it is still in the table. A Wake that came just before has no effect, so
// Sleep then calls stillIdle, and wakes the item unless that returns true.
func (t *Table[T]) Sleep(e *Entry[T], until time.Time, stillIdle func() bool) {
	t.moveToBucket(e, until)

	if !stillIdle() {
		e.Wake()
	}
}

func (t *Table[T]) moveToBucket(e *Entry[T], until time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()

	if e.list == nil {
		return
	}

	if t.buckets == nil {
		t.buckets = map[int64]*list[T]{}
	}

	bucket := t.buckets[until.Unix()]
	if bucket == nil {
		bucket = &list[T]{}
		t.buckets[until.Unix()] = bucket
	}

	e.unlink()
	e.until = until.UnixNano()
	e.dormant.Store(true)
	bucket.push(e)
}

// Wake makes the item due. Call it after the change that ends its idleness. For an item that is awake, it is one atomic load.
func (e *Entry[T]) Wake() {
	if e.dormant.Load() {
		e.wake()
	}
}

func (e *Entry[T]) wake() {
	e.table.mu.Lock()
	defer e.table.mu.Unlock()

	if e.dormant.Load() {
		e.table.wakeLocked(e)
	}
}

// list is a doubly linked list of entries. Unlike a map, it allocates nothing, and is cheap to walk after it has shrunk.
type list[T any] struct{ first *Entry[T] }

func (l *list[T]) push(e *Entry[T]) {
	e.list, e.next = l, l.first
	if l.first != nil {
		l.first.prev = e
	}

	l.first = e
}

func (l *list[T]) appendTo(items []T) []T {
	for e := l.first; e != nil; e = e.next {
		items = append(items, e.item)
	}

	return items
}

func (e *Entry[T]) unlink() {
	if e.prev != nil {
		e.prev.next = e.next
	} else {
		e.list.first = e.next
	}

	if e.next != nil {
		e.next.prev = e.prev
	}

	e.list, e.prev, e.next = nil, nil, nil
}

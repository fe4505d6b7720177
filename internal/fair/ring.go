package fair

import "iter"

// A Ring keeps the newest Size values. When it is full, a new value replaces the oldest one of an
// owner that has at least an equal share. It is not safe for concurrent use.
type Ring[K comparable, T any] struct {
	// Size must be positive, and must not change.
	Size int

	used   int
	owners map[K]chain[T]
}

type chain[T any] struct {
	oldest, newest *link[T]
	n              int
}

type link[T any] struct {
	value T
	newer *link[T]
}

// Add adds a value. A full ring reuses the memory of the value that it drops.
func (r *Ring[K, T]) Add(owner K, value T) {
	var l *link[T]
	switch {
	case !r.Full():
		if r.used++; r.owners == nil {
			r.owners = map[K]chain[T]{}
		}
		l = new(link[T])
	case r.owners[owner].n*len(r.owners) >= r.Size: // a flood takes this path, without a scan
		l = r.drop(owner)
	default:
		l = r.drop(r.largest())
	}
	*l = link[T]{value: value}
	c := r.owners[owner]
	if c.n++; c.n == 1 {
		c.oldest = l
	} else {
		c.newest.newer = l
	}
	c.newest = l
	r.owners[owner] = c
}

func (r *Ring[K, T]) largest() K {
	owner, _ := Largest(r.owners, func(c chain[T]) int { return c.n })
	return owner
}

func (r *Ring[K, T]) drop(owner K) *link[T] {
	c := r.owners[owner]
	l := c.oldest
	if c.n == 1 {
		delete(r.owners, owner)
	} else {
		r.owners[owner] = chain[T]{l.newer, c.newest, c.n - 1}
	}
	return l
}

// Full reports whether the next Add drops a value.
func (r *Ring[K, T]) Full() bool { return r.used == r.Size }

// Oldest returns the oldest value of the owner that has the most. The ring must not be empty.
func (r *Ring[K, T]) Oldest() *T { return &r.owners[r.largest()].oldest.value }

// All yields the values, each owner's oldest first. They are valid until the next Add.
func (r *Ring[K, T]) All() iter.Seq[*T] {
	return func(yield func(*T) bool) {
		for _, c := range r.owners {
			for l := c.oldest; l != nil; l = l.newer {
				if !yield(&l.value) {
					return
				}
			}
		}
	}
}

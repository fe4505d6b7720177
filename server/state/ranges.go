package state

import (
	"bytes"
	"iter"
	"maps"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
)

// A Range selects records by the start of their keys. The zero Range selects all of them.
type Range[K comparable] struct {
	// Namespaced means that a key starts with a namespace and a name. Otherwise, it starts with a name.
	Namespaced bool
	// Namespace, if not empty, is the only namespace to read.
	Namespace string
	// Prefix is the start of the name.
	Prefix string
	// After, if not nil, is the last key to skip. No record needs to have it.
	After *K
}

func (t *table[K, V]) Select(r Reader, within Range[K]) iter.Seq2[K, Record[V]] {
	return func(yield func(K, Record[V]) bool) {
		var prefix, from string
		if within.Prefix != "" {
			prefix = encodeSegment(within.Prefix)
		}
		if within.After != nil {
			from = t.Path(*within.After) + "\x00"
		}

		parents := slices.Values([]string{t.kind.prefix()})
		if within.Namespace != "" {
			parents = slices.Values([]string{joinPath(string(t.kind), within.Namespace) + "/"})
		} else if within.Namespaced && prefix != "" {
			parents = r.snapshot().children(t.kind.prefix())
		}

		for parent := range parents {
			for _, value := range r.snapshot().ascend(parent+prefix, from) {
				if e, is := value.(*entry[K, V]); is && !yield(e.key, t.resolve(r.snapshot(), e)) {
					return
				}
			}
		}
	}
}

func (t *table[K, V]) Covered(r Reader, pattern catalog.Name) iter.Seq2[K, Record[V]] {
	switch {
	case pattern.Namespace == anyName:
		return t.All(r)
	case pattern.Name == anyName:
		return t.under(r, joinPath(string(t.kind), pattern.Namespace)+"/")
	}

	path := joinPath(string(t.kind), pattern.Namespace, pattern.Name)

	return func(yield func(K, Record[V]) bool) {
		if e, is := r.snapshot().lookup(path).(*entry[K, V]); is {
			yield(e.key, t.resolve(r.snapshot(), e))
		} else {
			t.under(r, path+"/")(yield)
		}
	}
}

const (
	// nearNeighbors is how many keys Near takes from each side of the missing one.
	nearNeighbors = 32
	// nameCharacters are the characters of a DNS label.
	nameCharacters = "-0123456789abcdefghijklmnopqrstuvwxyz"
)

func (t *table[K, V]) Near(r Reader, key K) []K {
	s, path, prefix := r.snapshot(), t.Path(key), t.kind.prefix()
	found := map[string]K{}

	// A key that shares more than this many bytes with path is among the neighbors.
	shared := 0

	for _, side := range []iter.Seq2[[]byte, any]{s.descend(prefix, path), s.ascend(prefix, path)} {
		left := nearNeighbors
		for other, value := range side {
			if left--; left < 0 {
				shared = max(shared, commonPrefix(path, other))
				break
			}
			if e, is := value.(*entry[K, V]); is {
				found[string(other)] = e.key
			}
		}
	}

	for at := len(prefix); at <= shared; at++ {
		for other := range typosAt(path, at) {
			if value, ok := s.tree.Get(other); ok {
				if e, is := value.(*entry[K, V]); is {
					found[string(other)] = e.key
				}
			}
		}
	}

	keys := make([]K, 0, len(found))
	for _, other := range slices.Sorted(maps.Keys(found)) {
		keys = append(keys, found[other])
	}

	return keys
}

func commonPrefix(a string, b []byte) (n int) {
	for n < len(a) && n < len(b) && a[n] == b[n] {
		n++
	}

	return n
}

// typosAt yields text with each insertion, substitution, deletion and transposition at an offset. It reuses the slice.
func typosAt(text string, at int) iter.Seq[[]byte] {
	return func(yield func([]byte) bool) {
		buffer := append(make([]byte, 0, len(text)+1), text[:at]...)
		try := func(inserted string, removed int) bool {
			return at+removed > len(text) || yield(append(append(buffer, inserted...), text[at+removed:]...))
		}

		for i := range len(nameCharacters) {
			if c := nameCharacters[i : i+1]; !try(c, 0) || !try(c, 1) {
				return
			}
		}

		if try("", 1) && at+1 < len(text) {
			try(string([]byte{text[at+1], text[at]}), 2)
		}
	}
}

// ascend yields the paths that have a prefix and don't sort before from, in order.
func (s *Snapshot) ascend(prefix, from string) iter.Seq2[[]byte, any] {
	it := s.tree.Root().Iterator()
	it.SeekLowerBound([]byte(max(prefix, from)))

	return whilePrefixed([]byte(prefix), it.Next)
}

// descend yields the paths that have a prefix and don't sort after from, in reverse order. from must have the prefix.
func (s *Snapshot) descend(prefix, from string) iter.Seq2[[]byte, any] {
	it := s.tree.Root().ReverseIterator()
	it.SeekReverseLowerBound([]byte(from))

	return whilePrefixed([]byte(prefix), it.Previous)
}

// whilePrefixed returns a single-use sequence of the results of next, up to the first path without the prefix.
func whilePrefixed(prefix []byte, next func() ([]byte, any, bool)) iter.Seq2[[]byte, any] {
	return func(yield func([]byte, any) bool) {
		for {
			path, value, ok := next()
			if !ok || !bytes.HasPrefix(path, prefix) || !yield(path, value) {
				return
			}
		}
	}
}

// children yields "PARENT/SEGMENT/" for each segment that follows parent in a longer path. parent must end with a slash.
func (s *Snapshot) children(parent string) iter.Seq[string] {
	return func(yield func(string) bool) {
		for from := parent; from != ""; {
			paths := s.ascend(parent, from)
			from = ""

			for path := range paths {
				segment, _, _ := strings.Cut(string(path[len(parent):]), "/")
				if !yield(parent + segment + "/") {
					return
				}

				from = parent + segment + "0" // the character after the slash

				break
			}
		}
	}
}

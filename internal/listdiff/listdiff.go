// Package listdiff compares versions of immutable lists. An unchanged element that was copied from one version to the next costs
// only a comparison of its own bytes, however much it points to.
package listdiff

import (
	"bytes"
	"iter"
	"reflect"
	"unsafe"
)

// Identical reports whether two lists share their memory, and are therefore equal.
func Identical[T any](a, b []T) bool {
	return len(a) == len(b) && (len(a) == 0 || &a[0] == &b[0])
}

// Equal is like reflect.DeepEqual, but returns at once if one value is a copy of the other. Neither may be nil.
func Equal[T any](a, b *T) bool {
	return bytes.Equal(bytesOf(a), bytesOf(b)) || reflect.DeepEqual(a, b)
}

// EqualLists reports whether the elements of two lists are Equal.
func EqualLists[T any](a, b []T) bool {
	equal := len(a) == len(b)
	for i := 0; equal && i < len(a); i++ {
		equal = Equal(&a[i], &b[i])
	}

	return equal
}

// bytesOf returns the memory of a value. Equal values can differ in it, but values that agree in it are equal.
func bytesOf[T any](value *T) []byte {
	return unsafe.Slice((*byte)(unsafe.Pointer(value)), unsafe.Sizeof(*value)) //nolint:gosec // exactly the value's bytes, read-only
}

// Sorted yields the old and the new version of each element that differs between two lists, which are sorted by compare. The old
// version of an added element is nil, and so is the new version of a removed one. If the lists aren't sorted, an element may be
// yielded as both removed and added.
func Sorted[T any](before, after []T, compare func(a, b *T) int) iter.Seq2[*T, *T] {
	return func(yield func(old, current *T) bool) {
		for before, after := before, after; !Identical(before, after); {
			var old, current *T
			if len(before) > 0 {
				old = &before[0]
			}
			if len(after) > 0 {
				current = &after[0]
			}

			if old != nil && current != nil {
				if Equal(old, current) {
					before, after = before[1:], after[1:]
					continue
				}

				if order := compare(old, current); order < 0 {
					current = nil
				} else if order > 0 {
					old = nil
				}
			}

			if old != nil {
				before = before[1:]
			}
			if current != nil {
				after = after[1:]
			}

			if !yield(old, current) {
				return
			}
		}
	}
}

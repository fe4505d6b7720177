// Package bloom implements a Bloom filter, which stores a set of strings of any size in a bounded number of bytes.
package bloom

import (
	"crypto/sha256"
	"encoding/binary"
	"slices"
)

const (
	// hashes is the number of bits that each key sets.
	hashes = 4
	// bytesPerKey keeps the false positive rate below one in a million.
	bytesPerKey = 16
	minBytes    = 64
)

// A Filter is an immutable set of strings that can have false positives, but never false negatives. The zero value is
// the empty set. Filters are stored, so the hash function must never change.
type Filter []byte

// New returns a filter of the keys, which may contain duplicates. Its length is a power of two, and at most maxBytes or
// 64, whichever is larger. The false positive rate is below one in a million unless maxBytes limits the length.
func New(keys []string, maxBytes int) Filter {
	keys = slices.Compact(slices.Sorted(slices.Values(keys)))
	if len(keys) == 0 {
		return nil
	}

	size := minBytes
	for size < bytesPerKey*len(keys) && 2*size <= maxBytes {
		size *= 2
	}

	f := make(Filter, size)
	for _, key := range keys {
		for _, bit := range f.bits(key) {
			f[bit/8] |= 1 << (bit % 8)
		}
	}

	return f
}

// Has reports whether key may be in the set.
func (f Filter) Has(key string) bool {
	if len(f) == 0 {
		return false
	}

	for _, bit := range f.bits(key) {
		if f[bit/8]&(1<<(bit%8)) == 0 {
			return false
		}
	}

	return true
}

// Fold returns a filter of half the length that has the same keys, and more false positives. f must not be empty.
func (f Filter) Fold() Filter {
	folded := make(Filter, (len(f)+1)/2)
	for i, b := range f {
		folded[i%len(folded)] |= b
	}

	return folded
}

// bits returns the positions of a key's bits.
func (f Filter) bits(key string) (positions [hashes]uint64) {
	sum := sha256.Sum256([]byte(key))
	for i := range positions {
		positions[i] = binary.BigEndian.Uint64(sum[8*i:]) % (8 * uint64(len(f)))
	}

	return positions
}

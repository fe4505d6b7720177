package delta

import (
	"crypto/sha256"
	"crypto/subtle"
	"encoding/base64"
	"maps"
	"slices"
	"strings"

	"github.com/meshd/meshd/internal/listdiff"
	"github.com/meshd/meshd/proxy"
)

// headKey is the key of the part that holds the position.
const headKey = string(proxy.PartPlan) + "/"

// Parts is an immutable set of parts. The zero value is empty.
type Parts struct {
	// head is kept apart, so that plans that differ only in position share everything else.
	head    proxy.Part
	entries []*entry // sorted by key
	sum     checksum // of entries
}

type entry struct {
	proxy.Part

	key string
}

func compareEntries(a, b *entry) int { return strings.Compare(a.key, b.key) }

// findEntry returns the index of a key in a sorted list, or where it would be.
func findEntry(entries []*entry, key string) (int, bool) {
	return slices.BinarySearchFunc(entries, &entry{key: key}, compareEntries)
}

// FromHashes returns the parts that another process has reported, without their content. They are only useful for Diff.
func FromHashes(hashes map[string]string) Parts {
	parts := Parts{head: proxy.Part{Hash: hashes[headKey]}}

	for key, hash := range hashes {
		if key != headKey {
			parts.entries = append(parts.entries, &entry{proxy.Part{Hash: hash}, key})
			parts.sum.toggle(hash)
		}
	}

	slices.SortFunc(parts.entries, compareEntries)

	return parts
}

// With returns the set after dropping some keys, and then adding or replacing some parts.
func (p Parts) With(put []proxy.Part, drop []string) Parts {
	edits := map[string]*proxy.Part{}
	for _, key := range drop {
		edits[key] = nil
	}

	for _, part := range put {
		edits[part.Key()] = &part
	}

	if head, ok := edits[headKey]; ok {
		p.head = proxy.Part{}
		if head != nil {
			p.head = *head
		}

		delete(edits, headKey)
	}

	if len(edits) == 0 {
		return p
	}

	old := p.entries
	p.entries = make([]*entry, 0, len(old)+len(put))

	for _, key := range slices.Sorted(maps.Keys(edits)) {
		index, found := findEntry(old, key)
		p.entries, old = append(p.entries, old[:index]...), old[index:]

		if found {
			p.sum.toggle(old[0].Hash)
			old = old[1:]
		}

		if part := edits[key]; part != nil {
			p.sum.toggle(part.Hash)
			p.entries = append(p.entries, &entry{*part, key})
		}
	}

	p.entries = append(p.entries, old...)

	return p
}

// Diff returns the parts to put and the keys to drop that turn p into next. Both are sorted.
func (p Parts) Diff(next Parts) (put []proxy.Part, drop []string) {
	switch next.head.Hash {
	case p.head.Hash:
	case "":
		drop = append(drop, headKey)
	default:
		put = append(put, next.head)
	}

	for old, current := range listdiff.Sorted(p.entries, next.entries, func(a, b **entry) int { return compareEntries(*a, *b) }) {
		if current == nil {
			drop = append(drop, (*old).key)
		} else if old == nil || (*old).Hash != (*current).Hash {
			put = append(put, (*current).Part)
		}
	}

	proxy.SortParts(put)
	slices.Sort(drop)

	return put, drop
}

// All returns the parts in the order of proxy.Split.
func (p Parts) All() []proxy.Part {
	all, _ := Parts{}.Diff(p)
	return all
}

// checksum identifies a set of distinct hashes, in any order. It detects mistakes, not forgeries.
type checksum [sha256.Size]byte

// toggle adds a hash to the set, or removes it.
func (c *checksum) toggle(hash string) {
	mixed := sha256.Sum256([]byte(hash))
	subtle.XORBytes(c[:], c[:], mixed[:])
}

// Sum returns a checksum of all parts, in constant time. Agents and proxies must agree on it.
func (p Parts) Sum() string {
	p.sum.toggle(p.head.Hash)

	return base64.RawURLEncoding.EncodeToString(p.sum[:])
}

// Digest returns the SHA-256 of the sorted hashes of all parts, which 0.7.0 uses instead of Sum. The next release can drop it.
func (p Parts) Digest() string {
	hashes := append(make([]string, 0, len(p.entries)+1), p.head.Hash)
	for _, e := range p.entries {
		hashes = append(hashes, e.Hash)
	}

	slices.Sort(hashes)

	sum := sha256.Sum256([]byte(strings.Join(hashes, "")))

	return base64.RawURLEncoding.EncodeToString(sum[:])
}

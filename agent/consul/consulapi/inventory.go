package consulapi

import (
	"github.com/meshd/meshd/internal/catalogpb"
	"github.com/meshd/meshd/server/client"
)

// An inventory records the hash of every item that a mirror has received, so that a new watch can skip the
// buckets that haven't changed. The zero value is empty.
type inventory [catalogpb.Buckets]map[itemKey]inventoryEntry

type itemKey struct {
	kind client.Kind
	name string
}

type inventoryEntry struct {
	ref client.Ref
	sum catalogpb.Sum
}

// digests returns the digest of each bucket, or nil for a nil inventory.
func (v *inventory) digests() [][]byte {
	if v == nil {
		return nil
	}

	digests := make([][]byte, len(v))

	for number, bucket := range v {
		sums := make([]catalogpb.Sum, 0, len(bucket))
		for _, entry := range bucket {
			sums = append(sums, entry.sum)
		}

		digests[number] = catalogpb.Digest(sums)
	}

	return digests
}

// clearBuckets empties the given buckets, and returns a deletion for each of their items.
func (v *inventory) clearBuckets(numbers []uint32) (deletions []client.Item) {
	for _, number := range numbers {
		bucket := v[number%catalogpb.Buckets]

		for key, entry := range bucket {
			deletions = append(deletions, client.Item{Kind: key.kind, Name: key.name, Ref: entry.ref})
		}

		clear(bucket)
	}

	return deletions
}

// record adds an item, or removes it if it has no spec.
func (v *inventory) record(item client.Item, sum catalogpb.Sum) {
	number := catalogpb.BucketOf(item.Name)
	key := itemKey{kind: item.Kind, name: item.Name}

	if item.Spec == nil {
		delete(v[number], key)
		return
	}

	if v[number] == nil {
		v[number] = map[itemKey]inventoryEntry{}
	}

	v[number][key] = inventoryEntry{ref: item.Ref, sum: sum}
}

package balance

import (
	"math"
	"math/bits"
	"slices"
)

// ringPoints is how many points a member of average weight has at least. Shares differ by about 1/√ringPoints, which is 6 %.
const ringPoints = 256

// ring is consistent hashing (D. Karger and others, "Consistent Hashing and Random Trees", 1997): a hash belongs to the next point on a
// circle. A point has its position in the upper half, and its owner in the lower.
type ring []uint64

func newRing(members []Candidate) ring {
	var total uint
	for i := range members {
		total += uint(members[i].weight())
	}
	// The average is rounded to a power of two, so that a member keeps its points when others come and go.
	unit := 1 << (bits.Len(total/uint(len(members))) - 1)
	r := make(ring, 0, ringPoints*len(members))
	for i := range members {
		position := Hash(members[i].Name)
		for range max(1, ringPoints*members[i].weight()/unit) {
			position = mix(position)
			r = append(r, position&^math.MaxUint32|uint64(i))
		}
	}
	slices.Sort(r)
	return r
}

func (r ring) owner(hash uint64) int {
	i, _ := slices.BinarySearch(r, hash&^math.MaxUint32)
	return int(r[i%len(r)] & math.MaxUint32)
}

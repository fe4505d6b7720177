package capture

import (
	"encoding/binary"
	"fmt"
	"math"
	"math/bits"
	"strings"
)

// cgroupExpression returns the nft expression for the sockets of m's cgroup. It ends with a space.
//
// nft accepts a cgroup only as a path, and rejects a whole file if that path doesn't exist. A saved ruleset would fail to load at
// boot, or after a container stops. A hash is a plain number, so the expression compares two 32-bit hashes of the cgroup's ID.
func (m Match) cgroupExpression(byPath bool) string {
	cgroup := fmt.Sprintf("socket cgroupv2 level %d", strings.Count(m.Cgroup, "/"))
	if byPath {
		return fmt.Sprintf(`%s "%s" `, cgroup, strings.TrimPrefix(cgroupFolder(m.Cgroup), cgroupMount+"/"))
	}

	hashMatches := func(seed uint32) string {
		const modulus uint64 = math.MaxUint32

		scaled := uint64(jenkinsHash(m.CgroupID, seed)) * modulus >> 32 // the kernel scales instead of dividing

		return fmt.Sprintf("jhash %s mod %d seed %d == %d ", cgroup, modulus, seed, scaled)
	}

	return hashMatches(1) + hashMatches(2)
}

// jenkinsHash is Bob Jenkins's lookup3 hash, which nftables calls jhash, for an 8-byte key in the host's byte order.
func jenkinsHash(value uint64, seed uint32) uint32 {
	key := binary.NativeEndian.AppendUint64(nil, value)
	initial := 0xdeadbeef + 8 + seed
	state := [3]uint32{initial + binary.LittleEndian.Uint32(key), initial + binary.LittleEndian.Uint32(key[4:]), initial}

	for round, rotation := range []int{14, 11, 25, 16, 4, 14, 24} {
		previous, word := state[(round+1)%3], &state[(round+2)%3]
		*word = (*word ^ previous) - bits.RotateLeft32(previous, rotation)
	}

	return state[2]
}

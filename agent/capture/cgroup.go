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
	level := cgroupLevel(m.Cgroup)

	switch {
	case m.Unit:
		return cgroupInSet(level, unitSet(m.Cgroup)) + " "
	case byPath:
		return fmt.Sprintf(`socket cgroupv2 level %d "%s" `, level, strings.TrimPrefix(cgroupFolder(m.Cgroup), cgroupMount+"/"))
	default:
		return fmt.Sprintf("%s == %d %s == %d ", cgroupHash(level, 1), scaledHash(m.CgroupID, 1), cgroupHash(level, 2), scaledHash(m.CgroupID, 2))
	}
}

// cgroupAmong returns the nft expression for the sockets of several cgroups at one level.
func cgroupAmong(level int, ids []uint64) string {
	lookup := func(seed uint32) string {
		return cgroupHash(level, seed) + " " + set(ids, func(id uint64) any { return scaledHash(id, seed) })
	}

	return lookup(1) + " " + lookup(2)
}

const hashModulus uint64 = math.MaxUint32

func cgroupLevel(path string) int { return strings.Count(path, "/") }

// cgroupHash returns the nft expression that hashes the ID of a socket's cgroup at a level.
func cgroupHash(level int, seed uint32) string {
	return fmt.Sprintf("jhash socket cgroupv2 level %d mod %d seed %d", level, hashModulus, seed)
}

// scaledHash returns the value of cgroupHash for an ID. The kernel scales instead of dividing.
func scaledHash(id uint64, seed uint32) uint64 {
	return uint64(jenkinsHash(id, seed)) * hashModulus >> 32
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

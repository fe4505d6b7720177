package balance

import "slices"

// Hash returns the hash of a key for Request.Hash; never 0. It is 64-bit FNV-1a, mixed. Proxies of all versions must agree on it.
func Hash[T ~string | ~[]byte](key T) uint64 {
	h := uint64(14695981039346656037)
	for i := range len(key) {
		h = (h ^ uint64(key[i])) * 1099511628211
	}
	return max(mix(h), 1)
}

// mix makes each bit depend on all others. It is the last step of SplitMix64.
func mix(h uint64) uint64 {
	h = (h ^ h>>30) * 0xbf58476d1ce4e5b9
	h = (h ^ h>>27) * 0x94d049bb133111eb
	return h ^ h>>31
}

// table maps hashes to the members of a group, so that few hashes move when a member comes or goes.
type table interface {
	// owner returns an index among the members.
	owner(hash uint64) int
}

// rehashes bounds the search for an owner that can be used.
const rehashes = 32

// byHash returns the owner of the request's key. If that was tried or is ejected, the key is hashed again: all callers find the same
// substitute, and the keys of one endpoint spread over all others. Slow start doesn't apply, as it would move keys back and forth.
func (s *search) byHash(g *group) int {
	if s.pinned != 0 {
		if i := slices.Index(s.ids[g.start:g.end], s.pinned); i >= 0 && s.mayOwn(g.start+i) {
			return g.start + i
		}
	}
	hash := s.hash
	for range rehashes {
		hash = mix(hash)
		i := g.start + g.table.owner(hash)
		if s.mayOwn(i) {
			return i
		}
	}
	return s.best(g)
}

// mayOwn reports whether a candidate can take a request with a key. It may start a probe, so the caller must then use the candidate.
func (s *search) mayOwn(i int) bool {
	return !s.wasTried(i) && (s.all || !s.state(i).Ejected() || len(s.tried) == 0 && s.state(i).probeWithKey(s.hash, s.now))
}

// ID returns the value of Request.Pinned for a candidate that Pick returned. It is the same for all callers.
func (p *Pool) ID(index int) uint64 { return Hash(p.candidates[p.sorted[index]].Name) }

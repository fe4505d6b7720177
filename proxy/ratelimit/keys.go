package ratelimit

import (
	"hash/maphash"
	"slices"
	"time"
)

const (
	// ways is the number of slots that a key can occupy.
	ways = 8
	// maxSlots bounds the keys of one rate on one host, at 72 bytes each.
	maxSlots = 16384
	// earlyGrants is how many of a new key's shares can predate the other hosts' reports. The first host to report a key
	// seems to be its only one, and would take the part of the burst that the others have already spent.
	earlyGrants = uint8(IdleInterval/BusyInterval) + 1
)

// keyed has a bucket for each source, or for each value of a header. It is a set-associative cache that grows up to maxSlots.
type keyed struct {
	rate  rate
	guess float64 // the share for keys that the leader has not assigned one
	seed  maphash.Seed
	slots []slot
}

type slot struct {
	key uint64 // 0 if it is free
	bucket
}

// keyOf hashes with FNV-1a. All hosts must agree on it.
func keyOf[T string | []byte](kind Kind, parts ...T) uint64 {
	const prime = 1099511628211
	h := uint64(14695981039346656037) + uint64(kind)
	for _, part := range parts {
		for i := range len(part) {
			h = (h ^ uint64(part[i])) * prime
		}
		h *= prime
	}
	return max(h, 1)
}

// places returns the slots that a key can occupy. The seed keeps clients from choosing whose bucket they evict.
func (k *keyed) places(key uint64) []slot {
	if len(k.slots) == ways {
		return k.slots
	}
	first := maphash.Comparable(k.seed, key) % uint64(len(k.slots)) &^ (ways - 1)
	return k.slots[first : first+ways]
}

// bucket returns a key's bucket. A new key evicts the least used one, so a flood of keys can't free a key that is being limited.
func (k *keyed) bucket(key uint64, now time.Duration) *bucket {
	if k.slots == nil {
		k.slots, k.seed = make([]slot, ways), maphash.MakeSeed()
	}
	places := k.places(key)
	for i := range places {
		if places[i].key == key {
			return &places[i].bucket
		}
	}
	least := &places[0]
	for i := range places {
		if places[i].fill(k.rate, now); places[i].used() < least.used() {
			least = &places[i]
		}
	}
	if least.key != 0 && len(k.slots) < maxSlots {
		k.grow()
		return k.bucket(key, now)
	}
	*least = slot{key, newBucket(k.rate, k.guess, now)}
	return &least.bucket
}

func (s *slot) used() float64 {
	if s.key == 0 {
		return -1
	}
	return s.capacity - s.tokens + s.spent + float64(s.asked) + s.demand
}

// grow doubles the slots. Each set splits into two, so every key finds room.
func (k *keyed) grow() {
	old := k.slots
	k.slots = make([]slot, 2*len(old))
	for _, s := range old {
		if s.key != 0 {
			places := k.places(s.key)
			places[slices.IndexFunc(places, func(s slot) bool { return s.key == 0 })] = s
		}
	}
}

// grant applies new shares. A key that no longer has one reverts to the guess.
func (k *keyed) grant(s Share, now time.Duration) {
	k.guess = 1 / float64(max(s.Hosts, 1))
	for i := range k.slots {
		b := &k.slots[i]
		switch share := s.Keys[b.key]; {
		case b.key == 0:
		case share <= 0:
			b.resize(k.rate, k.guess, now)
		case b.granted:
			b.resize(k.rate, share, now)
		case b.skipped < earlyGrants && k.rate.advance(k.guess) < k.rate.burst:
			b.skipped++
		default:
			b.granted = true
			b.settle(k.rate, share, now)
		}
		b.tokens = min(b.tokens, b.capacity) // unlike with a total, the hosts that gained the share also gained its tokens
	}
}

// measure calls busy for each key that may soon outgrow the guess, and drops idle keys.
func (k *keyed) measure(elapsed, now time.Duration, busy func(key uint64, demand float64)) {
	smoothing := k.rate.smoothing(elapsed)
	for i := range k.slots {
		s := &k.slots[i]
		if s.key == 0 {
			continue
		}
		s.measure(k.rate, elapsed, smoothing)
		switch s.fill(k.rate, now); {
		case s.demand > k.guess/4:
			busy(s.key, s.demand)
		case s.tokens == s.capacity && s.spent == 0 && s.demand < k.guess/100:
			*s = slot{}
		}
	}
}

package ratelimit

import (
	"cmp"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/catalog/traffic"
)

// A Set holds a proxy's limiters, which persist across plans. The zero value is empty. It is safe for concurrent use.
type Set struct {
	mu       sync.Mutex
	limiters map[ID]*Limiter
}

// Configure replaces the set's limits, and returns their limiters.
func (s *Set) Configure(specs map[ID]traffic.RateLimit, now time.Time) map[ID]*Limiter {
	s.mu.Lock()
	defer s.mu.Unlock()
	next := make(map[ID]*Limiter, len(specs))
	for id, spec := range specs {
		l := s.limiters[id]
		if l == nil {
			l = &Limiter{epoch: now, share: Share{ID: id}}
		}
		l.configure(spec, now.Sub(l.epoch))
		next[id] = l
	}
	s.limiters = next
	return next
}

// current returns a map that is never changed.
func (s *Set) current() map[ID]*Limiter {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.limiters
}

// Grant applies shares. A limit that is not listed keeps its current share.
func (s *Set) Grant(shares []Share, now time.Time) {
	limiters := s.current()
	for _, share := range shares {
		if l := limiters[share.ID]; l != nil {
			l.grant(share, now.Sub(l.epoch))
		}
	}
}

// Shares returns the current shares, without their keys.
func (s *Set) Shares() (all []Share) {
	for _, l := range s.current() {
		l.mu.Lock()
		all = append(all, Share{ID: l.share.ID, Total: l.share.Total, Hosts: l.share.Hosts})
		l.mu.Unlock()
	}
	slices.SortFunc(all, func(a, b Share) int { return cmp.Or(a.Service.Compare(b.Service), cmp.Compare(a.Scope, b.Scope)) })
	return all
}

// Usage returns the report for the leader.
func (s *Set) Usage(now time.Time) (all []Usage) {
	type busyKey struct {
		limit  int
		key    uint64
		demand float64
	}
	var busy []busyKey
	for _, l := range s.current() {
		u := l.usage(now.Sub(l.epoch), func(key uint64, demand float64) { busy = append(busy, busyKey{len(all), key, demand}) })
		u.Keys = map[uint64]float64{}
		all = append(all, u)
	}
	slices.SortFunc(busy, func(a, b busyKey) int { return cmp.Compare(b.demand, a.demand) })
	for _, b := range busy[:min(len(busy), maxKeys)] {
		all[b.limit].Keys[b.key] = b.demand
	}
	return all
}

// AddCounts adds the requests that were admitted since the last call to a report. Each request is reported only once.
func (s *Set) AddCounts(report []Usage) {
	limiters := s.current()
	for i := range report {
		if l, ok := limiters[report[i].ID]; ok {
			report[i].Counts = l.takeCounts(countBudget(len(report)))
		}
	}
}

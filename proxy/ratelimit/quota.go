package ratelimit

import (
	"cmp"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog/traffic"
)

const (
	// reportDelay is how late a request may be reported to the leader without counting against the client for too long.
	reportDelay = IdleInterval + 2*BusyInterval
	// countsValidFor is how long a host relies on the leader's counts. After that, it admits only its share.
	countsValidFor = 5 * IdleInterval
	// totalKey is the only key of a Count of kind Total.
	totalKey = 1
)

// A Count holds request counts by key for one rate of a limit. In a Usage, they are the requests that the host has admitted
// since its last report. In a Share, they are the part of each key's burst that all hosts together have spent.
type Count struct {
	Kind Kind               `json:"kind"`
	Rate traffic.Rate       `json:"rate"`
	Keys map[uint64]float64 `json:"keys,omitempty"`
}

// A quota is a host's estimate of how much of a burst has been spent across all hosts. It lags behind, so it errs in the client's favor.
type quota struct {
	spent      float64 // drains at the full rate
	unreported uint32
}

// withinQuota reports whether the counts admit a request, regardless of the host's share. The bucket must have been filled.
func (b *bucket) withinQuota(r rate) bool {
	return r.hasCounts(b.filled) && b.spent+1 <= r.burst+roundingError
}

// spendTo raises the estimate. The share's tokens shrink with the quota, so that a client doesn't get a burst from each.
func (b *bucket) spendTo(r rate, spent float64) {
	if spent <= b.spent {
		return
	}

	if b.withinQuota(r) {
		b.tokens = min(b.tokens, max(r.burst-spent, 0)*b.share)
	}

	b.spent = spent
}

// take counts an admitted request.
func (b *bucket) take(r rate) {
	b.tokens = max(b.tokens-1, 0)
	b.unreported++
	b.spendTo(r, b.spent+1)
}

// rateFor returns one of the limiter's rates, and its configured form. l.mu must be held.
func (l *Limiter) rateFor(kind Kind) (*rate, traffic.Rate) {
	switch kind {
	case PerSource:
		return &l.sources.rate, l.spec.PerSource
	case PerHeader:
		return &l.headers.rate, l.spec.PerHeader.Rate
	default:
		return &l.rate, l.spec.Total
	}
}

// bucketFor returns the bucket of a key, and creates it if needed. l.mu must be held.
func (l *Limiter) bucketFor(kind Kind, key uint64, now time.Duration) *bucket {
	switch kind {
	case PerSource:
		return l.sources.bucket(key, now)
	case PerHeader:
		return l.headers.bucket(key, now)
	default:
		return &l.total
	}
}

// applyCounts merges the leader's counts into the host's own. l.mu must be held.
func (l *Limiter) applyCounts(counts []Count, now time.Duration) {
	for _, c := range counts {
		r, configured := l.rateFor(c.Kind)
		if c.Rate != configured {
			continue
		}

		r.countsExpire = now + countsValidFor
		for key, spent := range c.Keys {
			b := l.bucketFor(c.Kind, key, now)
			b.fill(*r, now)
			b.spendTo(*r, spent+float64(b.unreported))
		}
	}
}

// takeCounts returns the requests that were admitted since the last call, for at most budget keys of each rate. The keys with
// the most requests come first, and the others wait for a later report.
func (l *Limiter) takeCounts(budget int) (counts []Count) {
	l.mu.Lock()
	defer l.mu.Unlock()

	// A total with a short period protects the service's capacity, and refills before a count could reach the other hosts.
	if l.spec.Total.Period > settling {
		c := Count{Kind: Total, Rate: l.spec.Total}
		if l.total.unreported > 0 {
			c.Keys = map[uint64]float64{totalKey: l.total.report(l.rate)}
		}

		counts = append(counts, c)
	}

	if l.sources.rate.limits() {
		counts = append(counts, Count{Kind: PerSource, Rate: l.spec.PerSource, Keys: l.sources.takeCounts(budget)})
	}

	if l.headers.rate.limits() {
		counts = append(counts, Count{Kind: PerHeader, Rate: l.spec.PerHeader.Rate, Keys: l.headers.takeCounts(budget)})
	}

	return counts
}

func (k *keyed) takeCounts(budget int) map[uint64]float64 {
	var waiting []*slot
	for i := range k.slots {
		if k.slots[i].unreported > 0 {
			waiting = append(waiting, &k.slots[i])
		}
	}

	slices.SortFunc(waiting, func(a, b *slot) int { return cmp.Compare(b.unreported, a.unreported) })

	counts := map[uint64]float64{}
	for _, s := range waiting[:min(len(waiting), budget)] {
		counts[s.key] = s.report(k.rate)
	}

	return counts
}

// report returns and resets the unreported count. It leaves out requests that are so old that their tokens have been refilled.
func (q *quota) report(r rate) float64 {
	count := min(float64(q.unreported), q.spent+reportDelay.Seconds()*r.perSecond)
	q.unreported = 0

	return count
}

// countBudget returns how many keys of each rate a report or a grant can hold, for a host with this many limits.
func countBudget(limits int) int {
	const least = 16
	return max(maxKeys/max(limits, 1), least)
}

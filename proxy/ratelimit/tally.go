package ratelimit

import (
	"maps"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog/traffic"
)

const (
	// maxTallied bounds the keys of one rate on the leader.
	maxTallied = 4 * maxSlots
	// announceAbove is the part of its burst that a key must have spent before the hosts are told about it.
	announceAbove = 0.25
)

// A tally is the leader's token bucket for each key of one rate, fed by the counts of all hosts.
type tally struct {
	rate    traffic.Rate
	fullAt  map[uint64]time.Time // when each key's bucket will be full again
	swept   time.Time
	changes []change // the latest changes to announce, oldest first
}

type change struct {
	key uint64
	at  time.Time
}

// count adds a host's counts to the tallies. It returns the totals of the keys that the host reported, and of those that other
// hosts have reported after since.
func (a *account) count(reported []Count, budget int, since, now time.Time) (totals []Count) {
	for _, c := range reported[:min(len(reported), len(a.tallies))] {
		if int(c.Kind) >= len(a.tallies) || !rateOf(c.Rate).limits() || len(c.Keys) > budget {
			continue
		}

		t := &a.tallies[c.Kind]
		if t.rate != c.Rate {
			*t = tally{rate: c.Rate, fullAt: map[uint64]time.Time{}}
		}

		t.sweep(now)
		t.add(c.Keys, a.size(), now)

		// Without every host's counts, only the shares can keep a total within its limit.
		if c.Kind != Total || a.allCounting {
			totals = append(totals, Count{Kind: c.Kind, Rate: c.Rate, Keys: t.changedSince(since, 2*budget, now)})
		}
	}

	return totals
}

// sweep forgets the keys whose buckets are full. If the tally is still crowded, it also forgets the lightly used keys, and then
// arbitrary ones.
func (t *tally) sweep(now time.Time) {
	crowded := len(t.fullAt) >= maxTallied
	if !crowded && now.Sub(t.swept) < forgetAfter {
		return
	}

	t.swept = now
	maps.DeleteFunc(t.fullAt, func(key uint64, fullAt time.Time) bool {
		return now.Sub(fullAt) > reportDelay || crowded && !t.isHeavy(key, now)
	})
	maps.DeleteFunc(t.fullAt, func(uint64, time.Time) bool { return crowded && len(t.fullAt) > maxTallied*3/4 })
}

func (t *tally) add(counts map[uint64]float64, hosts int, now time.Time) {
	// The requests count as of the earliest time that they could have arrived.
	arrived := now.Add(-reportDelay)
	// Each host may have admitted a whole burst before it heard of the others.
	mostDebt := float64(hosts+1) * (t.rate.Period + reportDelay).Seconds()

	for key, count := range counts {
		debt := max(t.fullAt[key].Sub(arrived), 0).Seconds() + max(count, 0)/t.rate.PerSecond()
		t.fullAt[key] = arrived.Add(time.Duration(min(debt, mostDebt) * float64(time.Second)))

		if t.isHeavy(key, now) {
			t.changes = append(t.changes, change{key, now})
		}
	}

	t.changes = t.changes[max(len(t.changes)-2*maxKeys, 0):]
}

func (t *tally) spent(key uint64, now time.Time) float64 {
	return t.fullAt[key].Sub(now).Seconds() * t.rate.PerSecond()
}

func (t *tally) isHeavy(key uint64, now time.Time) bool {
	return t.spent(key, now) >= announceAbove*float64(t.rate.Count)
}

// changedSince returns the spent tokens of the most recently changed keys.
func (t *tally) changedSince(since time.Time, limit int, now time.Time) map[uint64]float64 {
	spent := map[uint64]float64{}
	for _, c := range slices.Backward(t.changes) {
		if c.at.Before(since) || len(spent) == limit {
			break
		}

		if t.isHeavy(c.key, now) {
			spent[c.key] = t.spent(c.key, now)
		}
	}

	return spent
}

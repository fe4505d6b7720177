package ratelimit

import (
	"math"
	"time"

	"github.com/meshd/meshd/catalog/traffic"
)

// settling is how long a share takes to adapt to new demand.
const settling = 2 * IdleInterval

// roundingError is the tolerance for comparing numbers of tokens.
const roundingError = 1e-9

// rate is a traffic.Rate in the form that buckets use. The zero rate is no limit.
type rate struct {
	perSecond, burst float64
	countsExpire     time.Duration // since Limiter.epoch
}

func rateOf(r traffic.Rate) rate {
	if r.Count <= 0 || r.Period <= 0 {
		return rate{}
	}
	return rate{perSecond: r.PerSecond(), burst: float64(r.Count)}
}

func (r rate) limits() bool { return r.burst > 0 }

// hasCounts reports whether the leader's counts are recent enough to admit requests beyond the host's share.
func (r rate) hasCounts(now time.Duration) bool { return now < r.countsExpire }

// capacity returns the bucket size for a share. It rounds up, because a fraction of a token admits nothing: three hosts
// would admit only three requests of "5/m". The sustained rate doesn't depend on it.
func (r rate) capacity(share float64) float64 {
	return max(1, math.Ceil(share*r.burst-roundingError))
}

// advance returns the bucket size for a share that is only a guess. It sustains the full rate until the leader
// responds, so that traffic within the limit is not rejected just because it all goes to one host.
func (r rate) advance(share float64) float64 {
	return max(r.capacity(share), min(r.burst, settling.Seconds()*r.perSecond))
}

// smoothing returns the weight of the latest interval in the demand average. A low rate takes longer to collect enough requests.
func (r rate) smoothing(elapsed time.Duration) float64 {
	const requests, shortest, longest = 20, 0.3, 60
	return 1 - math.Exp(-elapsed.Seconds()/min(max(requests/r.perSecond, shortest), longest))
}

// A bucket is a token bucket that also measures demand. The one in golang.org/x/time/rate has
// its own lock, so tokens can't be taken from several of them atomically.
type bucket struct {
	quota
	tokens, capacity, share float64
	filled                  time.Duration // since Limiter.epoch
	demand                  float64
	asked                   uint32 // requests since demand was last measured
	skipped                 uint8  // see earlyGrants
	granted                 bool   // the share follows the demand
}

func newBucket(r rate, share float64, now time.Duration) bucket {
	return bucket{tokens: r.advance(share), capacity: r.advance(share), share: share, filled: now}
}

func (b *bucket) fill(r rate, now time.Duration) {
	if now > b.filled { // requests read the clock before they get the lock
		issued := float64(now-b.filled) * 1e-9 * r.perSecond
		b.spent = max(b.spent-issued, 0)
		if b.tokens > b.capacity {
			b.tokens = max(b.capacity, b.tokens-issued) // see resize
		} else {
			b.tokens = min(b.capacity, b.tokens+issued*b.share)
		}
		b.filled = now
	}
}

// ask returns the time until a token is available, or 0 if one is available now.
func (b *bucket) ask(r rate, now time.Duration) time.Duration {
	b.asked++
	if b.fill(r, now); b.tokens >= 1 || b.withinQuota(r) {
		return 0
	}
	// Cap the wait at the period, because a host that is rejecting requests is about to get a larger share.
	seconds := min((1-b.tokens)/b.share, r.burst) / r.perSecond
	if r.hasCounts(now) {
		seconds = min(seconds, max(b.spent+1-r.burst, 0)/r.perSecond)
	}
	return time.Duration(seconds*1e9) + 1
}

// resize changes the share from now on. Tokens don't move with a share, so dropping those above the new capacity would destroy
// most of the burst of a limit such as "100/h". Instead, they drain as fast as all other hosts together can gain tokens.
func (b *bucket) resize(r rate, share float64, now time.Duration) {
	b.fill(r, now)
	if b.share, b.capacity = share, r.advance(share); b.granted {
		b.capacity = r.capacity(share)
	} else {
		b.tokens = min(b.tokens, b.capacity)
	}
}

// settle is like resize, for a share that was a guess until now. The bucket gains the part of its burst that the guess left to other hosts.
func (b *bucket) settle(r rate, share float64, now time.Duration) {
	before := b.capacity
	b.resize(r, share, now)

	gain := b.capacity - before
	if r.hasCounts(now) { // the client may already have had that part
		gain = min(gain, (r.burst-b.spent)*share)
	}

	b.tokens = min(b.capacity, b.tokens+max(0, gain))
}

func (b *bucket) measure(r rate, elapsed time.Duration, smoothing float64) {
	b.demand += smoothing * (float64(b.asked)/elapsed.Seconds()/r.perSecond - b.demand)
	if b.asked = 0; b.demand*r.perSecond < 1e-6 {
		b.demand = 0
	}
}

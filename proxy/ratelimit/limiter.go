package ratelimit

import (
	"strings"
	"sync"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
)

// A Kind is one of the rates of a traffic.RateLimit.
type Kind uint8

// The kinds.
const (
	Total Kind = iota
	PerSource
	PerHeader
)

// String returns the name of the corresponding configuration field.
func (k Kind) String() string { return [...]string{"total", "per_source", "per_header"}[k] }

// A Request holds the attributes that limits are keyed on.
type Request struct {
	Now time.Time
	// Source is the result of SourceKey.
	Source uint64
	// Headers is nil for a TCP connection, which per_header does not count.
	Headers intentions.HeaderLookup
}

// SourceKey returns the key of a caller.
func SourceKey(id spiffe.ID) uint64 { return keyOf(PerSource, id.TrustDomain, id.Namespace, id.Name) }

// A Refusal identifies the rate that a request exceeds.
type Refusal struct {
	Scope string
	Kind  Kind
	Rate  traffic.Rate
	// Wait is the time until this host would admit the request.
	Wait time.Duration
}

// A Limiter enforces one host's share of a limit. It is safe for concurrent use.
type Limiter struct {
	epoch time.Time

	mu               sync.Mutex
	spec             traffic.RateLimit
	header           string
	share            Share // the latest share from the leader
	rate             rate
	total            bucket
	sources, headers keyed
	measured         time.Duration
	mirrors          *Limiter // nil until it is used
}

// Admit counts a request against its rule's limit and its port's limit, either of which may be nil. A request that one
// rate rejects consumes no tokens from the others. Admit allocates only when a key table grows.
func Admit(rule, port *Limiter, req *Request) (refusal Refusal, ok bool) {
	var ofRule, ofPort [3]*bucket
	if rule != nil {
		rule.mu.Lock()
		defer rule.mu.Unlock()
		if !rule.ask(req, &ofRule, &refusal) {
			return refusal, false
		}
	}
	if port != nil {
		port.mu.Lock()
		defer port.mu.Unlock()
		if !port.ask(req, &ofPort, &refusal) {
			return refusal, false
		}
	}
	rule.take(&ofRule)
	port.take(&ofPort)
	return refusal, true
}

// take counts a request in the buckets that ask found. l may be nil if there are none.
func (l *Limiter) take(from *[3]*bucket) {
	for kind := Total; kind <= PerHeader; kind++ {
		if from[kind] != nil {
			r, _ := l.rateFor(kind)
			from[kind].take(*r)
		}
	}
}

// ForMirrors returns a separate limiter for mirrored requests, which allows the whole limit on each host. It returns nil if l is nil.
func (l *Limiter) ForMirrors(now time.Time) *Limiter {
	if l == nil {
		return nil
	}

	l.mu.Lock()
	defer l.mu.Unlock()

	if l.mirrors == nil {
		l.mirrors = &Limiter{epoch: now, share: Share{ID: l.share.ID, Total: 1}}
		l.mirrors.configure(l.spec, 0)
	}

	return l.mirrors
}

// ask finds a request's buckets, by Kind. It checks the narrowest first, so that a flood rejected there adds no demand to the wider ones.
func (l *Limiter) ask(req *Request, found *[3]*bucket, refusal *Refusal) bool {
	now := req.Now.Sub(l.epoch)
	has := func(kind Kind, b *bucket, r rate, written traffic.Rate) bool {
		found[kind] = b
		wait := b.ask(r, now)
		if wait > 0 {
			*refusal = Refusal{Scope: l.share.Scope, Kind: kind, Rate: written, Wait: wait}
		}
		return wait == 0
	}
	if k := &l.headers; k.rate.limits() && req.Headers != nil {
		value, _ := req.Headers.HeaderValue(l.header, 0)
		if !has(PerHeader, k.bucket(keyOf(PerHeader, value), now), k.rate, l.spec.PerHeader.Rate) {
			return false
		}
	}
	if k := &l.sources; k.rate.limits() && !has(PerSource, k.bucket(req.Source, now), k.rate, l.spec.PerSource) {
		return false
	}
	return !l.rate.limits() || has(Total, &l.total, l.rate, l.spec.Total)
}

// configure applies a spec. It preserves the shares, and the counts of unchanged rates.
func (l *Limiter) configure(spec traffic.RateLimit, now time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if spec.Total != l.spec.Total {
		l.rate = rateOf(spec.Total)
		l.total = newBucket(l.rate, newcomerShare, now)
	}
	if spec.PerSource != l.spec.PerSource {
		l.sources = keyed{rate: rateOf(spec.PerSource)}
	}
	if spec.PerHeader != l.spec.PerHeader {
		l.headers, l.header = keyed{rate: rateOf(spec.PerHeader.Rate)}, strings.ToLower(spec.PerHeader.Name)
	}
	if spec != l.spec {
		l.spec, l.mirrors = spec, nil
		l.resize(now)
	}
}

func (l *Limiter) grant(s Share, now time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.share = s
	l.resize(now)
	l.applyCounts(s.Counts, now)
}

func (l *Limiter) resize(now time.Duration) {
	l.sources.grant(l.share, now)
	l.headers.grant(l.share, now)
	if l.share.Total <= 0 {
		return
	}
	if l.total.granted {
		l.total.resize(l.rate, l.share.Total, now)
		return
	}
	l.total.granted = now >= settling
	l.total.settle(l.rate, l.share.Total, now)
}

// usage measures the demand since the last call, and passes per-key demand to busy.
func (l *Limiter) usage(now time.Duration, busy func(key uint64, demand float64)) Usage {
	l.mu.Lock()
	defer l.mu.Unlock()
	elapsed := max(now-l.measured, time.Microsecond)
	l.measured = now
	if l.rate.limits() {
		l.total.measure(l.rate, elapsed, l.rate.smoothing(elapsed))
	}
	l.sources.measure(elapsed, now, busy)
	l.headers.measure(elapsed, now, busy)
	return Usage{ID: l.share.ID, Held: l.share.Total, Demand: l.total.demand}
}

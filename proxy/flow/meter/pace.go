package meter

import (
	"hash/maphash"
	"math"
	"strings"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/proxy/flow/tally"
)

const (
	// An endpoint gains a point for each request that succeeds within fastRequest, loses slowPenalty for a slower request, and loses all
	// of them for one that takes slowRequest. It is fast from fastScore points on. With a smaller penalty, a busy long poll would often
	// get there by chance.
	fastRequest = time.Second
	slowPenalty = 4
	slowRequest = 20 * time.Second
	fastScore   = 5
	maxScore    = 32

	// A slow request that starts within repollSeconds of another one's end indicates long polling, which is remembered for
	// pollingSeconds. The requests that a deadlock releases all started before the first of them ended.
	repollSeconds  = 30
	pollingSeconds = 24 * 60 * 60

	// tenureSeconds protects an endpoint with a known pace from eviction by one-off requests.
	tenureSeconds = 60 * 60

	paceBuckets = 1024
	bucketSize  = 4
)

var paceSeed = maphash.MakeSeed()

// Endpoint identifies comparable requests: those with the same destination, port, method, path template and query parameter names.
// The zero Endpoint stands for requests that can't be told apart, and is never fast.
type Endpoint struct{ operation, caller uint64 }

func newEndpoint(link *Link, method, template string) Endpoint {
	if method == "" || strings.HasSuffix(template, tally.Rest) {
		return Endpoint{}
	}

	return Endpoint{
		operation: maphash.Comparable(paceSeed, link.Destination) + maphash.Comparable(paceSeed, [3]string{link.Port, method, template}),
		caller:    maphash.Comparable(paceSeed, link.Source),
	}
}

// withQuery adds the names of the query parameters, which often turn a read into a blocking one. Their order doesn't matter.
func (e Endpoint) withQuery(query string) Endpoint {
	for query != "" && e.operation != 0 {
		var parameter string
		parameter, query, _ = strings.Cut(query, "&")

		name, _, _ := strings.Cut(parameter, "=")
		if name != "" && !isDigit(name[0]) { // a number is a cache buster
			e.operation += maphash.String(paceSeed, name)
		}
	}

	return e
}

// An endpoint's speed is learned per caller, across instances, so that it also applies to a new instance. Its progress is tracked per
// instance, across callers.
func (e Endpoint) callerKey() uint64 { return e.operation + e.caller }

func (e Endpoint) instanceKey(node, instance string) uint64 {
	return e.operation + 31*maphash.String(paceSeed, node) + maphash.String(paceSeed, instance)
}

// Endpoint returns the endpoint of a request that c counts, given its raw query string.
func (c *Counter) Endpoint(query string) Endpoint { return c.endpoint.withQuery(query) }

// Endpoint returns the path template and the endpoint that a request will have if it succeeds.
func (e *Edge) Endpoint(method, path, query string, grpc bool) (template string, endpoint Endpoint) {
	if e == e.of.other || !plainMethod(method) {
		return tally.AnyPath, Endpoint{}
	}

	template = e.walk(served, path, grpc).template

	return template, newEndpoint(&e.link, method, template).withQuery(query)
}

// Paces is a fixed-size cache of how quickly endpoints respond. It never locks or allocates, and steady traffic writes to an entry once
// a second. Concurrent updates may lose a point, which is harmless. Times are offsets on a monotonic clock. The zero value is ready to use.
type Paces struct {
	buckets [paceBuckets][bucketSize]paceEntry
}

// paceEntry holds its times in seconds.
type paceEntry struct {
	key                           atomic.Uint64
	score                         atomic.Int32
	used, slowEnded, pollingUntil atomic.Int32
}

// Pace is what a proxy has learned about an endpoint.
type Pace struct {
	// Fast and Polling are both false if there is too little evidence.
	Fast, Polling bool
	// Silence is the time since the instance last completed a request for the endpoint.
	Silence time.Duration
}

// Completion describes a request that an application responded to.
type Completion struct {
	Node, Instance string
	Ended, Took    time.Duration
	Succeeded      bool
}

func seconds(d time.Duration) int32 { return int32(d / time.Second) } //nolint:gosec // enough for 68 years of uptime

// Observe records a completed request.
func (p *Paces) Observe(e Endpoint, c *Completion) {
	if e.operation == 0 {
		return
	}

	p.findOrAdd(e.callerKey()).observe(c)
	p.findOrAdd(e.instanceKey(c.Node, c.Instance)).observe(c)
}

// Of returns the pace of an endpoint on an instance.
func (p *Paces) Of(e Endpoint, node, instance string, now time.Duration) Pace {
	pace := Pace{Silence: math.MaxInt64}
	if e.operation == 0 {
		return pace
	}

	if entry := p.find(e.callerKey()); entry != nil {
		entry.used.Store(seconds(now)) // a deadlocked endpoint must stay in the cache
		pace.Polling = seconds(now) < entry.pollingUntil.Load()
		pace.Fast = !pace.Polling && entry.score.Load() >= fastScore
	}

	if entry := p.find(e.instanceKey(node, instance)); entry != nil {
		pace.Silence = now - time.Duration(entry.used.Load())*time.Second
	}

	return pace
}

func (p *Paces) find(key uint64) *paceEntry {
	bucket := &p.buckets[key%paceBuckets]
	for i := range bucket {
		if bucket[i].key.Load() == key {
			return &bucket[i]
		}
	}

	return nil
}

func (p *Paces) findOrAdd(key uint64) *paceEntry {
	if entry := p.find(key); entry != nil {
		return entry
	}

	bucket := &p.buckets[key%paceBuckets]
	victim := &bucket[0]
	for i := range bucket {
		if bucket[i].priority() < victim.priority() {
			victim = &bucket[i]
		}
	}

	victim.score.Store(0)
	victim.slowEnded.Store(0)
	victim.pollingUntil.Store(0)
	victim.key.Store(key)

	return victim
}

// priority orders entries for eviction, lowest first.
func (e *paceEntry) priority() int32 {
	switch {
	case e.key.Load() == 0:
		return -1
	case e.score.Load() >= fastScore || e.pollingUntil.Load() > 0:
		return e.used.Load() + tenureSeconds
	default:
		return e.used.Load()
	}
}

func (e *paceEntry) observe(c *Completion) {
	ended := seconds(c.Ended)
	if e.used.Load() < ended {
		e.used.Store(ended)
	}

	switch score := e.score.Load(); {
	case !c.Succeeded: // even a long poll fails quickly
	case c.Took < fastRequest:
		if score < maxScore {
			e.score.Add(1)
		}
	case c.Took < slowRequest:
		e.score.Store(max(score-slowPenalty, 0))
	default:
		e.observeSlow(seconds(c.Ended-c.Took), ended)
	}
}

func (e *paceEntry) observeSlow(started, ended int32) {
	e.score.Store(0)

	previous := e.slowEnded.Load()
	if started < previous-1 { // they overlapped by more than a rounding error
		return
	}

	if previous != 0 && started <= previous+repollSeconds {
		e.pollingUntil.Store(ended + pollingSeconds)
	}

	e.slowEnded.Store(ended)
}

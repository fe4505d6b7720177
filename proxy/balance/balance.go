// Package balance implements load balancing, outlier ejection and retry budgets.
//
// An endpoint's runtime state (State) is separate from the load balancer that selects among endpoints (Pool). Each plan gets new
// pools, which reuse the states of the endpoints from the previous plan, so no history is lost when the plan changes. A Registry
// stores the states.
//
// Picking an endpoint and reporting a result don't allocate, except to widen an aperture, and wait for a lock only if an endpoint is
// ejected or about to be, or to report a failure to a pool that hashes. The package never reads the clock.
package balance

import (
	"sync/atomic"
	"time"
)

// State is the runtime state of an endpoint. It is safe for concurrent use. The zero value represents an endpoint that has never been
// used.
type State struct {
	outstanding atomic.Int64
	slowStart
	latency latency
	answers answers
	hang    hangState
	ejection
	sessions atomic.Int64 // see Pool.SessionOpened
}

// Begin records that a request or connection was assigned to the endpoint. Call End exactly once afterward.
func (s *State) Begin() { s.outstanding.Add(1) }

// End notes that the request or connection is over.
func (s *State) End() { s.outstanding.Add(-1) }

// Outstanding returns the number of requests and connections in progress.
func (s *State) Outstanding() int64 { return s.outstanding.Load() }

// Candidate is one endpoint to choose from.
type Candidate struct {
	State *State
	// Name places it in the tables of RingHash and Maglev. It is unique in a pool, and the same for all callers.
	Name string
	// Tier is the priority: a candidate is picked only if no candidate of a lower tier is left.
	Tier int
	// Weight is its share of the traffic in proportion to others; 0 means 1.
	Weight int
	// Far is set if the endpoint is in a different zone than the caller.
	Far bool
}

func (c *Candidate) weight() int { return max(c.Weight, 1) }

// Algorithm is a load balancing algorithm, which selects among the usable candidates.
type Algorithm string

// The algorithms. Any other value is PeakEWMA.
const (
	PeakEWMA     Algorithm = "peak_ewma"
	LeastRequest Algorithm = "least_request"
	RoundRobin   Algorithm = "round_robin"
	Random       Algorithm = "random"
	RingHash     Algorithm = "ring_hash"
	Maglev       Algorithm = "maglev"
)

// Config configures a Pool. Zero fields take the defaults.
type Config struct {
	Algorithm Algorithm
	// SlowStart is how long a new or restored endpoint takes to ramp up to its full share (default 10 s). Negative disables it.
	SlowStart time.Duration
	Zone      Zone
	Ejection  Ejection
	// Cap limits the outstanding requests per endpoint. 0 means no limit.
	Cap int
	// SoftCap waives Cap for the only usable endpoint, since there is no other to leave room for.
	SoftCap bool
	// NoAperture makes even a quiet caller of a large pool draw from all candidates on every pick.
	NoAperture bool
}

// Request holds the inputs that a Pool needs to pick an endpoint.
type Request struct {
	Now time.Time
	// Tried holds the indexes that were picked before for the same request. The pool doesn't keep the slice.
	Tried []int
	// Hash is the hash of the request's key, for RingHash and Maglev. If it is 0, they behave like LeastRequest.
	Hash uint64
	// Pinned is the Pool.ID of the candidate that takes precedence over the owner of Hash while it is usable, or 0.
	Pinned uint64
	// Session is set for a TCP connection, to which neither latency nor Config.Cap applies.
	Session bool
}

// Special values that Pick returns instead of an index.
const (
	None = -1 // no candidate is left
	Full = -2 // all usable candidates are at Config.Cap
)

// Result classifies how an attempt ended. Don't report failures that say nothing about the endpoint, such as a denial, a proxy limit,
// an injected fault or a client disconnect (but see Pool.Abandoned).
type Result uint8

// The results.
const (
	Success   Result = iota // the application responded without an error
	Failure                 // the application responded with 5xx or the gRPC equivalent
	NoAnswer                // a timeout or a broken connection
	Refused                 // the endpoint's proxy can't connect to the application
	Throttled               // the application responded with 429 or the gRPC equivalent, which may concern only one user
)

// Outcome is the end of one attempt.
type Outcome struct {
	Result Result
	Now    time.Time
	// Latency is the time from the pick to the head of the response, or to the failure.
	Latency time.Duration
	// Key is the Request.Hash of the attempt, or 0. Failures with a key, except Refused, eject an endpoint only if they span two keys.
	Key uint64
}

func (o *Outcome) began() int64 { return o.Now.UnixNano() - int64(o.Latency) }

// Package tally defines how traffic counts are transferred and stored: tables that can be merged, their encoding, queries against
// them, and the conversion of a table to a report. DESIGN.md describes the traffic history as a whole.
package tally

import (
	"cmp"
	"strings"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy/flow"
)

// Side identifies which proxy counted a row, and what it counted. The values are persisted.
type Side uint8

// The sides.
const (
	// Received is a call as the destination's proxy saw it.
	Received Side = iota
	// Sent is a call as the caller's proxy saw it, after all retries. Unsent is one that
	// did not reach the destination's proxy.
	Sent
	Unsent
	// Attempt is a single attempt by the caller's proxy to call an instance.
	Attempt
	// Ejection is an instance that the caller's proxy ejected for the given Reason, or a cut; see Key.IsCut.
	Ejection
)

// The placeholders in a path template.
const (
	Number = "{n}"
	UUID   = "{uuid}"
	// Segment matches any nonempty segment.
	Segment = "{id}"
	// Rest matches the rest of the path, which may be empty.
	Rest = "{rest}"
)

// Any stands for a method or an upgrade that was not kept, and AnyPath for such a path.
const (
	Any     = "*"
	AnyPath = "/" + Rest
)

// Key identifies a row. A key without services collects the traffic that a proxy had no room to count separately.
type Key struct {
	flow.Call
	Decision    flow.Verdict
	Observation flow.Observation
	// Node, Instance and Reason are for the sides Attempt and Ejection.
	Node, Instance, Reason string
	Side                   Side
	Class                  uint8
	// Status is a request's status code within Class, or 0 if it is unknown or wasn't requested; see Question.Statuses.
	Status uint16
	// Time is the start of a step in Unix seconds, if the result has steps.
	Time int64
}

// Own returns the service whose proxy counted the row.
func (k *Key) Own() spiffe.ID {
	if k.countedByDestination() {
		return k.Destination
	}
	return k.Source
}

// FromPeer is the Reason of an Attempt row that the instance's own proxy counted, because the caller is in a peer mesh. The server
// sets its Node.
const FromPeer = "from-peer"

// IsFromPeer reports whether the row has the Reason FromPeer.
func (k *Key) IsFromPeer() bool { return k.Side == Attempt && k.Reason == FromPeer }

func (k *Key) countedByDestination() bool {
	return k.Side == Received || k.IsFromPeer() || k.IsCut() && strings.HasPrefix(k.Reason[len(cutPrefix):], string(flow.Destination))
}

// Use is when something was first and last seen, in unix seconds.
type Use struct{ First, Last int64 }

// Extend makes u cover o. A zero Use covers nothing.
func (u *Use) Extend(o Use) {
	u.First, u.Last = min(cmp.Or(u.First, o.First), cmp.Or(o.First, u.First)), max(u.Last, o.Last)
}

// Value holds the counts and timestamps for a Key. A call that is still open has a Use but no counts.
type Value struct {
	flow.Counts
	TCP         flow.TCPCounts
	First, Last int64
}

// Use returns the times of the value.
func (v *Value) Use() Use { return Use{v.First, v.Last} }

func (v *Value) add(o *Value) {
	v.Add(o.Counts)
	v.TCP.Merge(o.TCP)
	u := v.Use()
	u.Extend(o.Use())
	v.First, v.Last = u.First, u.Last
}

// MaxRows bounds a Table.
const MaxRows = 200_000

// Table holds the totals for each key. It is not safe for concurrent use.
type Table map[Key]*Value

// Add adds v to the row for k, and retains neither argument. A Full table ignores new keys.
func (t Table) Add(k *Key, v *Value) {
	sum := t[*k]
	if sum == nil {
		if t.Full() {
			return
		}
		sum = &Value{}
		t[*k] = sum
	}
	sum.add(v)
}

// Full reports whether the table is at its limit, so rows may have been dropped.
func (t Table) Full() bool { return len(t) >= MaxRows }

// Batch holds the counts that a proxy process has collected since its previous batch.
type Batch struct {
	// Session identifies the process, and Seq numbers its batches starting at 1.
	Session string `json:"session"`
	Seq     uint64 `json:"seq"`
	// Time is when counting started, in Unix seconds.
	Time  int64  `json:"time"`
	Table []byte `json:"table"`
	// TCPTable holds the traffic inside TCP sessions.
	TCPTable []byte `json:"tcp_table,omitempty"`
}

// Marks maps each session to the Seq of its newest batch.
type Marks map[string]uint64

// Has reports whether a batch is no newer than the mark of its session.
func (m Marks) Has(b Batch) bool { return b.Seq <= m[b.Session] }

// Pull is the Detail of a flow.Batches query. The Detail of each response chunk is a Batch.
type Pull struct {
	// Have marks the batches that the agent has received. The proxy keeps them until they are Saved.
	Have  Marks `json:"have,omitempty"`
	Saved Marks `json:"saved,omitempty"`
	// Open also requests the calls that are still in progress.
	Open bool `json:"open,omitempty"`
	// Sessions also requests the number of open TCP sessions, in a chunk with a TCPTable and no Detail.
	Sessions bool `json:"sessions,omitempty"`
	// Waiting also requests the waiting requests, in a chunk of their own.
	Waiting bool `json:"waiting,omitempty"`
}

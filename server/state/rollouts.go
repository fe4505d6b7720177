package state

import (
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/internal/bloom"
	"github.com/meshd/meshd/proxy/flow"
)

// The tables for rollouts and fault drills, by service. Agents receive only Shifts and Injections, so new statistics don't change any plan.
var (
	Rollouts   = rolloutTable[traffic.Rollout]("rollout")
	Progresses = rolloutTable[Progress]("rollout-progress")
	Shifts     = rolloutTable[Shift]("shift")
	// Drills has the latest ones, the newest first.
	Drills     = rolloutTable[[]Drill]("drills")
	Injections = rolloutTable[traffic.Injection]("injection")
)

// Progress contains everything that a new leader needs to resume a rollout.
type Progress struct {
	traffic.RolloutStatus
	// StepBegun is the time from which traffic counts toward this step.
	StepBegun time.Time `json:"step_begun"`
	// Baseline is the old version's latest traffic sample that was large enough for a comparison.
	Baseline Tally `json:"baseline,omitzero"`
	// Empty is how long the new version has had no instances in this step. Blind is how long hosts have been unreachable.
	Empty catalog.Duration `json:"empty,omitzero"`
	Blind catalog.Duration `json:"blind,omitzero"`
	// Extended is how long this step has been extended for overdue requests.
	Extended catalog.Duration `json:"extended,omitzero"`
	// Told is the number of the last transition that was announced.
	Told uint64 `json:"told,omitzero"`
	// MustSeeErrors means that the rollout can't pass without checking for failed requests. It is false for a rollout that
	// release 0.7.0 started, which keeps its rules.
	MustSeeErrors bool `json:"must_see_errors,omitzero"`
	// LosersRetired means that Retired reflects the rollout's outcome. It is false until the rollout finishes, and if release
	// 0.7.0 finished it.
	LosersRetired bool `json:"losers_retired,omitzero"`
	// Standbys are the former stable versions that are still running, or that Nomad may reschedule.
	Standbys []Standby `json:"standbys,omitempty"`
}

// A Standby is a former stable version, with the instances that it had when it was replaced. They distinguish a version
// that was left running from one that is deployed again. They are stored as Bloom filters, so any number of them fits.
type Standby struct {
	Version traffic.Version `json:"version"`
	// Nodes has the nodes of the remaining instances, and IDs has each of those instances as NODE/ID.
	Nodes bloom.Filter `json:"nodes,omitempty"`
	IDs   bloom.Filter `json:"ids,omitempty"`
	// Metas has the original instances' metadata, as JSON.
	Metas bloom.Filter `json:"metas,omitempty"`
	// Jobs has the original instances' Nomad job versions. It is empty unless Nomad runs them.
	Jobs bloom.Filter `json:"jobs,omitempty"`
}

// A Shift includes its rollout's phase, so that TrafficEdits records every phase change.
type Shift struct {
	traffic.Shift
	State traffic.Phase `json:"state"`
}

// A Drill is a fault drill's report and the state needed to complete it.
type Drill struct {
	traffic.DrillReport
	// Counted is the end of the period covered by Tallies, which is keyed by caller.
	Counted time.Time        `json:"counted,omitzero"`
	Tallies map[string]Tally `json:"tallies,omitempty"`
}

// A Tally holds the statistics of a set of calls.
type Tally struct {
	Calls  uint64 `json:"calls"`
	Errors uint64 `json:"errors"`
	// ClientErrors counts 4xx responses.
	ClientErrors uint64 `json:"client_errors,omitzero"`
	// Connections counts the calls that were TCP connections instead of requests.
	Connections uint64 `json:"connections,omitzero"`
	// Abandoned counts the calls that clients canceled before a response arrived.
	Abandoned uint64      `json:"abandoned,omitzero"`
	Latency   flow.Sketch `json:"latency"`
}

func rolloutTable[V any](kind Kind) Table[catalog.Name, V] {
	return newTable(table[catalog.Name, V]{
		kind: kind, encode: encodeService, decode: decodeService, read: lenient[catalog.Name, V],
	})
}

// overlayOf returns a service's overlay. It adds no transaction dependencies, because a route is valid under any overlay.
func overlayOf(r Reader, service catalog.Name) (o traffic.Overlay) {
	if tx, ok := r.(*Tx); ok {
		r = tx.Peek()
	}
	if rec, ok := Shifts.Get(r, service); ok && rec.Err == nil {
		o.Shift = &rec.Value.Shift
	}
	if rec, ok := Injections.Get(r, service); ok && rec.Err == nil {
		o.Drill = &rec.Value
	}
	return o
}

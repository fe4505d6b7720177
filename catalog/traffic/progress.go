package traffic

import (
	"fmt"
	"time"

	"github.com/meshd/meshd/catalog"
)

// A Phase is the state of a rollout.
type Phase string

// The phases.
const (
	Waiting  Phase = "waiting" // for a healthy instance of the new version
	Running  Phase = "running"
	Held     Phase = "held"   // the step can't be judged yet, or new instances are ejected; resumes automatically
	Paused   Phase = "paused" // by a user; the guards can still roll it back
	Done     Phase = "done"
	Returned Phase = "returned"
)

// Over reports whether the rollout has finished, so that only a user can change the phase.
func (p Phase) Over() bool { return p == Done || p == Returned }

// RolloutStatus is the current progress of a Rollout.
type RolloutStatus struct {
	State Phase `json:"state"`
	// Reason explains State, and Since is when that state was entered.
	Reason string    `json:"reason,omitempty"`
	Since  time.Time `json:"since"`
	Shift
	// Step counts from 1. It is 0 while the new version has no share.
	Step  int `json:"step"`
	Steps int `json:"steps"`
	// Watched is how long a leader has monitored the current step.
	Watched catalog.Duration `json:"watched"`
	// Requests counts the attempts sent to the new version in this step.
	Requests uint64 `json:"requests"`
	// OldFigures and NewFigures are the metrics that the Guards were last evaluated against.
	OldFigures Figures   `json:"old"`
	NewFigures Figures   `json:"new"`
	Guards     []Verdict `json:"guards,omitempty"`
	// Verdict is "good", "bad" or "no-evidence", and GuardLimit describes any failures that the guards can't see. Servers derive both
	// when the status is read.
	Verdict    string `json:"verdict,omitempty"`
	GuardLimit string `json:"guard_limit,omitempty"`
	// Log lists the most recent transitions, oldest first.
	Log []Transition `json:"log,omitempty"`
}

// Figures are summary metrics for a set of requests. Latencies are in milliseconds, and are 0 if none was
// measured.
type Figures struct {
	// Instances counts a version's healthy instances.
	Instances int     `json:"instances,omitzero"`
	Requests  uint64  `json:"requests"`
	Errors    uint64  `json:"errors"`
	P50       float64 `json:"p50_ms"`
	P99       float64 `json:"p99_ms"`
	// ClientErrors counts 4xx responses, which aren't included in Errors.
	ClientErrors uint64 `json:"client_errors,omitzero"`
	// Connections counts the Requests that were TCP connections, which fail only if they can't be established.
	Connections uint64 `json:"connections,omitzero"`
}

// A Verdict is the outcome of evaluating one guard.
type Verdict struct {
	Guard  string `json:"guard"`
	Result Result `json:"result"`
	// Text describes the metrics of both versions.
	Text string `json:"text"`
	// Verdict is "good", "bad" or "no-evidence". A guard that passes is good only if it saw requests succeed.
	Verdict string `json:"verdict,omitempty"`
}

// A Result indicates whether a guard passed, failed or was inconclusive.
type Result string

// The results.
const (
	Pass    Result = "pass"
	Unclear Result = "unclear"
	Fail    Result = "fail"
)

// A Transition is one entry in a rollout's history.
type Transition struct {
	// Number is the transition's sequence number within its service.
	Number  uint64    `json:"number"`
	At      time.Time `json:"at"`
	To      string    `json:"to"`
	State   Phase     `json:"state"`
	Percent float64   `json:"percent"`
	Reason  string    `json:"reason"`
	// By is the user who made the change, or empty if it was automatic.
	By string `json:"by,omitempty"`
}

// String returns "version=v2: running, 5% (the guards passed at 1%)".
func (t Transition) String() string {
	return fmt.Sprintf("%s: %s, %v%% (%s)", t.To, t.State, t.Percent, t.Reason)
}

// A DrillReport is a fault drill together with its impact on callers so far.
type DrillReport struct {
	// Number is the drill's sequence number within its service.
	Number uint64 `json:"number"`
	Injection
	Begun   time.Time `json:"begun"`
	By      string    `json:"by"`
	Stopped bool      `json:"stopped,omitzero"`
	// Final is true once the drill has ended and its metrics won't change.
	Final   bool   `json:"final,omitzero"`
	Callers []Felt `json:"callers,omitempty"`
	// Missing describes whose metrics are absent from Callers or inexact.
	Missing []string `json:"missing,omitempty"`
}

// Felt is the impact of a fault drill on one caller, as its application saw it after all retries.
type Felt struct {
	// Source is "namespace/name", or "*" for callers without their own row.
	Source string `json:"source"`
	Figures
	// Injected counts the requests that had a fault injected into any attempt.
	Injected uint64 `json:"injected"`
	Retries  uint64 `json:"retries"`
	// Before is the baseline: up to a minute before this drill, excluding the previous drill.
	Before Figures `json:"before"`
}

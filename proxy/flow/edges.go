package flow

import (
	"time"

	"github.com/meshd/meshd/ca/spiffe"
)

// Classes is the number of status classes (status / 100). Class 0 is for requests that got no response.
const Classes = 6

// Sample is a snapshot of a proxy process's counters, which are cumulative since it started.
type Sample struct {
	Time time.Time `json:"time"`
	// Node is the host of the proxy.
	Node string `json:"node,omitempty"`
	// Session identifies the process. Counters from different processes are not comparable.
	Session string `json:"session"`
	// Bounds are the upper bounds of the histogram buckets, in seconds. An overflow bucket follows the last one.
	Bounds []float64 `json:"bounds,omitempty"`
	// ResponseBounds are like Bounds, but for Edge.ResponseTimes.
	ResponseBounds []float64 `json:"tcp_response_bounds,omitempty"`
	Edges          []Edge    `json:"edges"`
}

// Edge is the traffic between two services, as one side saw it.
type Edge struct {
	Direction   Direction `json:"direction"`
	Source      spiffe.ID `json:"source,omitzero"`
	Destination spiffe.ID `json:"destination,omitzero"`
	// Requests counts requests by status class.
	Requests [Classes]uint64 `json:"requests"`
	// Denied counts denied requests and connections. The requests are also included in Requests.
	Denied uint64 `json:"denied,omitempty"`
	// Unsent counts requests that the caller's proxy failed locally without sending them, excluding denials. They are included in Requests.
	Unsent uint64 `json:"unsent,omitempty"`
	// DeniedRequests counts the requests in Denied.
	DeniedRequests uint64 `json:"denied_requests,omitempty"`
	// Limited counts requests that this proxy rate-limited. They are included in Requests, but not in Unsent.
	Limited uint64 `json:"limited,omitempty"`
	// Durations holds the request count for each bucket.
	Durations []uint64 `json:"durations,omitempty"`
	// Sessions is the total number of TCP sessions, and Open is the number currently open.
	Sessions uint64 `json:"sessions,omitempty"`
	Open     int64  `json:"open,omitempty"`
	Sent     uint64 `json:"bytes_sent,omitempty"`
	Received uint64 `json:"bytes_received,omitempty"`
	// ResponseTimes holds the number of TCP responses for each bucket.
	ResponseTimes []uint64 `json:"tcp_response_times,omitempty"`
	// Ejected lists the instances that the caller's proxy has currently ejected.
	Ejected []Endpoint `json:"ejected,omitempty"`
	// Waiting describes the requests that have no response yet.
	Waiting Waiting `json:"waiting,omitzero"`
	// Outcomes is optional. Without it, percentiles are estimated from Durations and ResponseTimes.
	Outcomes *EdgeOutcomes `json:"outcomes,omitempty"`
}

// EdgeOutcomes classifies an edge's traffic the way the traffic history does, so that live and historical figures agree.
type EdgeOutcomes struct {
	// Errors, Denied and Limited count requests as Counts does, regardless of which proxy ended them.
	Errors  uint64 `json:"errors,omitempty"`
	Denied  uint64 `json:"denied,omitempty"`
	Limited uint64 `json:"limited,omitempty"`
	// FailedSessions counts the TCP sessions that couldn't be established. They aren't included in Edge.Sessions.
	FailedSessions uint64 `json:"failed_sessions,omitempty"`
	// Latency and ResponseTimes hold a count for each Bin, without trailing zeros. Latency excludes rejected requests.
	Latency       []uint64 `json:"latency,omitempty"`
	ResponseTimes []uint64 `json:"tcp_response_times,omitempty"`
}

package observe

import (
	"encoding/json"
	"maps"
	"net/netip"
	"time"

	"github.com/meshd/meshd/internal/observation"
)

const (
	// retention covers a weekly job. crowdedRetention applies to a quota that is used up.
	retention        = 8 * 24 * time.Hour
	crowdedRetention = time.Hour

	// Destinations that aren't nearby share maxRemote. The limits of a workload apply to each scope.
	maxOutbound        = 4096
	maxRemote          = 3072
	maxPublic          = 2048
	maxPerWorkload     = 1536
	maxPerWorkloadPort = 512
	maxSummaries       = 512

	maxInternal        = 2560
	maxInternalPerPort = 1024
	maxExternal        = 1024
	maxExternalPerPort = 64
	maxTotals          = 512
)

// workload is the owner of a socket. A container's user and unit are omitted.
type workload struct {
	User      uint32 `json:"user,omitzero"`
	Unit      string `json:"unit,omitempty"`
	Container string `json:"container,omitempty"`
}

// call is a caller and its destination. An inbound call has a Source, unless it is a total, and an outbound call has a Caller.
type call struct {
	Inbound     bool           `json:"inbound,omitzero"`
	Source      netip.Addr     `json:"source,omitzero"`
	Caller      workload       `json:"caller,omitzero"`
	Destination netip.AddrPort `json:"destination"`
	Captured    bool           `json:"captured,omitzero"`
}

type usage struct {
	Connections uint64    `json:"connections"`
	Refused     uint64    `json:"refused,omitzero"`
	Last        time.Time `json:"last"`
	// Outcome is never observation.Scanned. Instead, Scanning is set if the latest connection was part of a port scan.
	Outcome  observation.Outcome `json:"outcome,omitempty"`
	Scanning bool                `json:"scanning,omitzero"`

	open int
	lost losses
	// lastUsed is like Last, but disregards failures and scans.
	lastUsed time.Time
	// scope is the one whose quotas an outbound call counts against, even if the host's addresses change.
	scope observation.Scope
}

// outcome returns the result to report.
func (u *usage) outcome() observation.Outcome {
	switch {
	case u.open > 0:
		return observation.Connected
	case u.Scanning && !u.Outcome.MayWork():
		return observation.Scanned
	default:
		return u.Outcome
	}
}

// quota is a limit that a group of calls shares.
type quota struct {
	class  string
	scope  observation.Scope
	caller workload
	port   uint16
	limit  int
}

// quotas returns the limits that a call counts against.
func (c call) quotas(scope observation.Scope) []quota {
	port := c.Destination.Port()

	switch {
	case !c.Inbound:
		return c.outboundQuotas(scope)
	case !c.Source.IsValid():
		return []quota{{class: "totals", limit: maxTotals}}
	case observation.IsPrivate(c.Source):
		return []quota{{class: "internal", limit: maxInternal}, {class: "internal", port: port, limit: maxInternalPerPort}}
	default:
		return []quota{{class: "external", limit: maxExternal}, {class: "external", port: port, limit: maxExternalPerPort}}
	}
}

// outboundQuotas keep a workload with thousands of destinations from crowding out its own other calls or other workloads' calls.
func (c call) outboundQuotas(scope observation.Scope) []quota {
	quotas := []quota{
		{class: "outbound", limit: maxOutbound},
		{class: "workload", scope: scope, caller: c.Caller, limit: maxPerWorkload},
		{class: "workload", scope: scope, caller: c.Caller, port: c.Destination.Port(), limit: maxPerWorkloadPort},
	}

	if scope != observation.Nearby {
		quotas = append(quotas, quota{class: "remote", limit: maxRemote})
	}
	if scope == observation.Public {
		quotas = append(quotas, quota{class: "public", limit: maxPublic})
	}

	return quotas
}

// summaryKey is a group of destinations. Port 0 stands for all ports.
type summaryKey struct {
	scope observation.Scope
	port  uint16
}

// history is a bounded record of calls.
type history struct {
	// addresses are the host's own.
	addresses []netip.Addr

	calls   map[call]*usage
	used    map[quota]int
	changed bool // since it was saved
	// summaries hold the time of the last outbound connection that didn't fit. They last only as long as the observation period.
	summaries map[summaryKey]time.Time
}

func newHistory() *history {
	return &history{calls: map[call]*usage{}, used: map[quota]int{}, summaries: map[summaryKey]time.Time{}}
}

// usage returns the counters to update for a call, or nil if there is no room. Sources over their quota share a total.
func (h *history) usage(c call) *usage {
	h.changed = true

	if known, ok := h.calls[c]; ok {
		return known
	}

	scope := observation.ScopeOf(c.Destination.Addr(), h.addresses)
	if h.crowded(c, scope) {
		if c.Source.IsValid() {
			return h.usage(call{Inbound: true, Destination: c.Destination})
		}

		return nil
	}

	for _, quota := range c.quotas(scope) {
		h.used[quota]++
	}

	h.calls[c] = &usage{scope: scope}

	return h.calls[c]
}

func (h *history) crowded(c call, scope observation.Scope) bool {
	for _, quota := range c.quotas(scope) {
		if h.used[quota] >= quota.limit {
			return true
		}
	}

	return false
}

// summarize records a successful connection that has no entry of its own, if it is a direct outbound one.
func (h *history) summarize(c call, at time.Time) {
	if c.Inbound || c.Captured {
		return
	}

	key := summaryKey{observation.ScopeOf(c.Destination.Addr(), h.addresses), c.Destination.Port()}
	if _, known := h.summaries[key]; !known && len(h.summaries) >= maxSummaries {
		key.port = 0
	}

	if at.After(h.summaries[key]) {
		h.summaries[key] = at
	}
}

// setOpen replaces the numbers of open connections, and reports whether all inbound ones fit. A connection whose SYN wasn't
// seen is dated to since.
func (h *history) setOpen(open map[call]int, since, now time.Time) (complete bool) {
	for _, usage := range h.calls {
		usage.open = 0
	}

	complete = true
	for call, count := range open {
		usage := h.usage(call)
		if usage == nil {
			h.summarize(call, now)
			complete = complete && !call.Inbound

			continue
		}

		usage.open += count
		usage.Connections = max(usage.Connections, uint64(usage.open)) //nolint:gosec // a count

		// A younger connection may be a probe that is about to close.
		if now.Sub(usage.Last) > holdTime {
			usage.Outcome = observation.Connected
		}
		if usage.Last.IsZero() {
			usage.Last = since
		}
	}

	return complete
}

func (h *history) expire(now time.Time) {
	maps.DeleteFunc(h.summaries, func(_ summaryKey, last time.Time) bool { return now.Sub(last) > retention })

	var expired []call
	for call, usage := range h.calls {
		idle := now.Sub(usage.Last)
		if usage.open == 0 && (idle > retention || idle > crowdedRetention && h.crowded(call, usage.scope)) {
			expired = append(expired, call)
		}
	}

	for _, call := range expired {
		usage := h.calls[call]
		if now.Sub(usage.Last) <= retention && usage.Outcome != observation.Failed {
			h.summarize(call, usage.Last)
		}

		delete(h.calls, call)
		h.changed = true

		for _, quota := range call.quotas(usage.scope) {
			h.used[quota]--
			if h.used[quota] == 0 {
				delete(h.used, quota)
			}
		}
	}
}

// savedCall is an entry of historyFile.
type savedCall struct {
	Call  call  `json:"call"`
	Usage usage `json:"usage"`
}

func (h *history) encode() ([]byte, error) {
	saved := make([]savedCall, 0, len(h.calls))
	for call, usage := range h.calls {
		saved = append(saved, savedCall{call, *usage})
	}

	return json.Marshal(saved)
}

func (h *history) decode(data []byte) error {
	var saved []savedCall
	if err := json.Unmarshal(data, &saved); err != nil {
		return err
	}

	for _, entry := range saved {
		usage := h.usage(entry.Call)
		if usage != nil {
			entry.Usage.scope = usage.scope
			*usage = entry.Usage
		}
	}

	h.changed = false

	return nil
}

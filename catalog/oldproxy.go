package catalog

import (
	"slices"
	"time"
)

// An OldProxy is a mesh-proxy process that a host still runs after a restart or an upgrade.
type OldProxy struct {
	// PID is 0 for a process that the servers only assume, because its upgraded agent hasn't reported yet.
	PID     int    `json:"pid"`
	Version string `json:"version"`
	// FeatureLevel is the process's catalog.FeatureLevel.
	FeatureLevel int `json:"feature_level"`
	// Active means that the process still accepts connections. It is only listed if its version differs from its
	// agent's, or if it has ClosesAt.
	Active bool `json:"active,omitzero"`
	// Since is when the process connected to the running agent.
	Since time.Time `json:"since,omitzero"`
	// Until is when the process will have closed its sessions. Zero means that they last until they end.
	Until time.Time `json:"until,omitzero"`
	// ClosesAt is the upgrade that would close the sessions. It is empty if none is imminent.
	ClosesAt Upgrade `json:"closes_at,omitempty"`
	// Sessions is the number of open connections, or nil if it is unknown. The servers never store it.
	Sessions *int `json:"sessions,omitempty"`
}

// Upgrade identifies a future proxy upgrade.
type Upgrade string

// The upgrades that can close an old process's sessions.
const (
	// NextUpgrade is any restart or upgrade, because the host has reached its limit of processes.
	NextUpgrade Upgrade = "next_upgrade"
	// NextMinorVersion is an upgrade that would leave the process two minor versions behind.
	NextMinorVersion Upgrade = "next_minor_version"
)

// maxOldProxies limits the processes that one node may report.
const maxOldProxies = 16

// TrimOldProxies sanitizes the processes that an agent reported. If there are too many, it keeps the lowest feature levels.
func TrimOldProxies(all []OldProxy) []OldProxy {
	out := slices.Clone(all)
	slices.SortStableFunc(out, func(a, b OldProxy) int { return a.FeatureLevel - b.FeatureLevel })
	out = out[:min(len(out), maxOldProxies)]

	for i := range out {
		p := &out[i]
		p.Version = oneLine(p.Version, maxProblemName)
		p.ClosesAt = Upgrade(oneLine(string(p.ClosesAt), maxProblemName))
		p.Since, p.Until = p.Since.UTC(), p.Until.UTC()
	}

	return out
}

// LowestLevel returns the highest feature level that the node's agent and all of its proxy processes support.
func (s NodeStatus) LowestLevel() int {
	level := s.FeatureLevel
	for _, p := range s.OldProxies {
		level = min(level, p.FeatureLevel)
	}

	return level
}

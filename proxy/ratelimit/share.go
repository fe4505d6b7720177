// Package ratelimit enforces a shared rate limit across all of a service's hosts, without ever making a request wait for another host.
//
// Each proxy has a Set of Limiters, which enforce its share of each limit and measure demand. The leader has a Ledger, which uses the
// Usage that each host reports to compute its next Share. DESIGN.md explains the rules and the reasons for them.
package ratelimit

import (
	"time"

	"github.com/meshd/meshd/catalog"
)

// An ID names a limit in the mesh.
type ID struct {
	Service catalog.Name `json:"service"`
	// Scope is the scope from traffic.ScopedLimit.
	Scope string `json:"scope"`
}

// A Share is the portion of a limit allocated to one host. Shares and demand are fractions of the limit, so they stay valid when the
// limit changes.
type Share struct {
	ID
	Total float64 `json:"total"`
	// Keys holds the shares of the sources and header values that the host reported, by hash. Every other key gets 1/Hosts.
	Keys  map[uint64]float64 `json:"keys,omitempty"`
	Hosts int                `json:"hosts"`
	// Counts are valid only when they are granted, so a Share that is applied again must not have them.
	Counts []Count `json:"counts,omitempty"`
}

// A Usage reports a host's current share of a limit and the demand on it.
type Usage struct {
	ID
	// Held is the Share.Total currently in effect, or 0 before the first Share.
	Held   float64 `json:"held,omitempty"`
	Demand float64 `json:"demand,omitempty"`
	// Keys holds the demand for the busiest keys.
	Keys   map[uint64]float64 `json:"keys,omitempty"`
	Counts []Count            `json:"counts,omitempty"`
}

// A Grant is the response to a host's report.
type Grant struct {
	Shares []Share `json:"shares"`
	// Next is the time until the next report.
	Next time.Duration `json:"next"`
}

// Hosts report at the short interval only while one of their limits is busy.
const (
	BusyInterval = 250 * time.Millisecond
	IdleInterval = time.Second
)

const (
	// newcomerShare is the share that a host uses before its first Share. The Ledger never allocates it.
	newcomerShare = 0.01
	// idleShare is divided evenly regardless of demand, so that no host is starved if the servers become unreachable.
	idleShare = 0.04
	// maxKeys bounds the keys in the report of one host.
	maxKeys = 1024
)

// Package link opens, authenticates and pools the mutual TLS connections between proxies.
//
// A link is either dedicated or multiplexed. Its users get a [Stream], which hides the difference. The package makes no policy or
// routing decisions. DESIGN.md says which link a call gets.
package link

import (
	"cmp"
	"crypto/tls"
	"log/slog"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/internal/liveness"
	"github.com/meshd/meshd/proxy/internal/syncset"
	"github.com/meshd/meshd/proxy/meshgateway"
	"github.com/meshd/meshd/proxy/sock"
)

// Trust is the part of a proxy configuration that authenticates links.
type Trust struct {
	Bundle *ca.Bundle
	Leaves map[spiffe.ID]*ca.Leaf
	// Epoch changes whenever the roots, the revoked keys or the leaving root do.
	Epoch uint64
}

// Plan is the proxy configuration in effect. Its methods must be safe for concurrent use.
type Plan interface {
	Trust() Trust
	// Certificate returns a local service's valid certificate. It uses fallback if the service has left the configuration.
	Certificate(id spiffe.ID, fallback *ca.Leaf) (*tls.Certificate, error)
	// Peer returns the peer mesh that a service is in, or nil.
	Peer(service spiffe.ID) *proxy.Peer
}

// Manager holds what all links of a process share. Set its exported fields before the first link. It is safe for concurrent use.
type Manager struct {
	Log      *slog.Logger
	Plan     Plan
	Liveness *liveness.Monitor
	// Dialed receives each dialed link when its handshake completes.
	Dialed *Registry
	// Proofs counts renewed certificates by result.
	Proofs *prometheus.CounterVec
	// AppTimeout is how long a destination's proxy tries to connect to its application.
	AppTimeout       time.Duration
	HandshakeTimeout time.Duration
	// DistantRTT, unless it is 0, replaces sock.DistantRTT. It may change at any time.
	DistantRTT atomic.Int64
	// Windows limits the memory of multiplexed links.
	Windows sock.MemoryBudget
	// IdleBudget returns how many descriptors the kept links of all endpoints may hold while they are idle.
	IdleBudget func() int

	idle     syncset.Ordered[*Conn] // the links in all keptPools
	gateways meshgateway.Caller
	pauses   pauseDetector
	starts   turnstile // before connecting, and before a handshake
}

func (m *Manager) bundle() ca.Bundle { return *m.Plan.Trust().Bundle }

func (m *Manager) distant(rtt time.Duration) bool {
	return rtt >= cmp.Or(time.Duration(m.DistantRTT.Load()), sock.DistantRTT)
}

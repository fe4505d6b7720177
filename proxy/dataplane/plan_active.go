package dataplane

import (
	"cmp"
	"crypto/tls"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/internal/link"
)

// activePlan holds the snapshot that is in effect. Any goroutine may read it; only the holder of Plane.mu replaces it.
type activePlan struct {
	snapshot  atomic.Pointer[snapshot]
	appliedAt atomic.Int64 // Unix nanoseconds; 0 before the first plan
}

func (a *activePlan) current() *snapshot { return a.snapshot.Load() }

func (a *activePlan) bundle() ca.Bundle { return a.current().config.Bundle }

// Trust implements link.Plan.
func (a *activePlan) Trust() link.Trust { return a.current().trust() }

// Peer implements link.Plan.
func (a *activePlan) Peer(service spiffe.ID) *proxy.Peer {
	return a.current().config.Peer(service.TrustDomain)
}

// Certificate implements link.Plan.
func (a *activePlan) Certificate(id spiffe.ID, fallback *ca.Leaf) (*tls.Certificate, error) {
	s := a.current()

	leaf := cmp.Or(s.leaves[id], fallback)
	if err := s.checkLeaf(id, leaf); err != nil {
		return nil, err
	}

	return leaf.TLS(), nil
}

// inboundCertificate returns the certificate for a handshake on a mesh listener.
func (a *activePlan) inboundCertificate(serverName string) (*tls.Certificate, error) {
	s := a.current()
	in := s.inbounds[serverName]
	if in == nil {
		return nil, errUnknownName
	}
	if in.leaf == nil {
		return nil, s.checkLeaf(in.Service, nil)
	}
	return in.leaf.TLS(), nil
}

// age returns the seconds since the last Apply, or 0 before the first one.
func (a *activePlan) age() float64 {
	at := a.appliedAt.Load()
	if at == 0 {
		return 0
	}
	return time.Since(time.Unix(0, at)).Seconds()
}

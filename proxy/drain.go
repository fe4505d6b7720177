package proxy

import (
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
)

// Drain tells the proxy to close the sessions that callers have open to a drained instance.
type Drain struct {
	// Service and Instance identify the instance. If Instance is empty, the drain applies to all instances on the host.
	Service  catalog.Name `json:"service,omitzero"`
	Instance string       `json:"instance,omitempty"`
	// CloseSessionsWithin is how long each session may stay open after the proxy has found that the drain applies to it. It is a
	// duration so that the clocks of the host and the servers don't have to agree.
	CloseSessionsWithin catalog.Duration `json:"close_sessions_within"`
}

// Covers reports whether the drain applies to an inbound.
func (d Drain) Covers(in *Inbound) bool { return d.CoversInstance(in.Service, in.InstanceID()) }

// CoversInstance reports whether the drain applies to an instance on this host.
func (d Drain) CoversInstance(service spiffe.ID, id string) bool {
	return d.Instance == "" || d.Instance == id && d.Service == catalog.Name{Namespace: service.Namespace, Name: service.Name}
}

// InstanceID returns the ID that the instance is registered with, even if the inbound is for one of its roles.
func (in Inbound) InstanceID() string {
	if in.Role != nil {
		return in.Role.Instance
	}
	return in.Instance
}

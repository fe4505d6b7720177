package proxy

import (
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
)

// Policy holds the intentions and other inbound rules for one local service.
type Policy struct {
	Service catalog.Name `json:"service"`
	// Intentions are enforced. Observed holds the intentions in intentions.ModeObserve.
	Intentions []intentions.Intention `json:"intentions"`
	Observed   []intentions.Intention `json:"observed,omitempty"`
	Facts      intentions.Facts       `json:"facts,omitzero"`
	// Admission holds the checks that traffic must pass after the intentions. A proxy that can't run all of a port's checks denies its
	// traffic.
	Admission traffic.Admission `json:"admission,omitzero"`
	// Traffic holds, by port, the service policy and route settings that the service's own proxy enforces.
	Traffic map[string]traffic.Callee `json:"traffic,omitempty"`
	// Unreadable, if not empty, describes what Assemble could not parse. Such a
	// policy denies everything. The field is never written.
	Unreadable string `json:"-"`
}

// Compile returns the decision function of the policy for a proxy of
// trustDomain. An unreadable policy gives a nil one, which denies.
func (p Policy) Compile(trustDomain string) (*intentions.Policy, error) {
	if p.Unreadable != "" {
		return nil, nil
	}
	return p.Facts.Compile(trustDomain, p.Service, slices.Concat(p.Intentions, p.Observed))
}

// RemoteCluster returns the name of the cluster that a service's proxy uses to reach an authorizer or rate limit service. It returns
// false if the server has a local address. If the plan has no such cluster, the server is unavailable.
func RemoteCluster(service catalog.Name, r traffic.Remote) (string, bool) {
	to, ok := r.Ref()
	return ClusterName(service, to, r.Port), ok
}

// observing is the part of a Policy that enforces nothing. It is stored in the plan's own part.
type observing struct {
	Intentions []intentions.Intention `json:"intentions,omitempty"`
	Facts      intentions.Facts       `json:"facts,omitzero"`
}

// takeObserving moves that part out of the policy. It does nothing if an enforced intention needs the facts.
func (p *Policy) takeObserving() (o observing, ok bool) {
	if len(p.Observed) == 0 && p.Facts.IsZero() || len(p.Facts.Peers) > 0 || slices.ContainsFunc(p.Intentions, func(i intentions.Intention) bool {
		return strings.HasPrefix(i.Source, intentions.LabelPrefix) || len(i.Providers()) > 0
	}) {
		return o, false
	}
	o = observing{p.Observed, p.Facts}
	p.Observed, p.Facts = nil, intentions.Facts{}
	return o, true
}

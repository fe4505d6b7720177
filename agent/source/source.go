// Package source defines how the agent discovers the services on its host, whether from files, a
// container engine or Nomad. A Set merges several sources, reports conflicts between them, and retains
// a source's last known services while it is unavailable.
//
// A source always reports its full current state rather than changes, so it can recover from an outage
// without replaying history.
package source

import (
	"cmp"
	"context"
	"reflect"
	"sync"

	"github.com/meshd/meshd/agent/check"
	"github.com/meshd/meshd/agent/netns"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/gateway"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/internal/listdiff"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/internal/rejection"
	"github.com/meshd/meshd/proxy"
)

// Source discovers services. Its methods are safe for concurrent use.
type Source interface {
	// Name returns a name that is unique on the host and stable across restarts.
	Name() string
	// Run watches the services until ctx is done, and returns nil. It retries after every failure.
	Run(ctx context.Context) error
	// State returns the source's current state. The result must not be modified.
	State() State
	// Changed returns a channel that is closed when State changes. Call it before State.
	Changed() <-chan struct{}
}

// State is the complete current state of a source.
type State struct {
	// Known is false until the source has responded. Until then, its state from before the agent's restart is used.
	Known    bool      `json:"-"`
	Services []Service `json:"services"`
	Groups   []Group   `json:"groups,omitempty"`
	// Crashes list the crashes within CrashRetention.
	Crashes []Crash `json:"-"`
	// Problems list the workloads whose requests can't be satisfied.
	Problems []string `json:"-"`
	// Error is why the source isn't responding. The other fields are then its last known state.
	Error string `json:"-"`
	// Rejection names the credential and its repair, if Error is due to a rejected one.
	Rejection string `json:"-"`
}

// SetError records why the state may be out of date.
func (s *State) SetError(err error) {
	s.Error, s.Rejection = err.Error(), ""
	if rejected := rejection.In(err); rejected != nil {
		s.Rejection = rejected.Problem()
	}
}

// Service is a service instance and its location.
type Service struct {
	// Definition is valid.
	Definition catalog.Definition `json:"definition"`
	// Origin is a human-readable name for the workload, such as "container api-1".
	Origin string `json:"origin"`
	// Lasting is set if the source persists the service itself, whether or not it is running. Only service files set
	// it, and only they may have command checks, so it must never be saved or decoded.
	Lasting bool `json:"-"`
	// Registration is set if the service was registered through the Consul API.
	Registration *Registration `json:"-"`
	// Guest is set if the instance only borrows the service's identity and doesn't define the service.
	Guest bool `json:"guest,omitzero"`
	// Tenancy is set if the instance belongs to a Nomad job.
	Tenancy catalog.Tenancy `json:"tenancy,omitzero"`
	// Egress is set if the instance has no application, but is an egress gateway for the hosts in egress rules.
	Egress bool `json:"egress,omitzero"`
	// Network contains the application's ports and the listeners for its upstreams.
	Network netns.Namespace `json:"network,omitzero"`
	// Workload, if not nil, distinguishes the instance's processes from others in the host's network.
	Workload *proxy.Workload `json:"workload,omitempty"`
	// Relay, if not nil, is how the proxy reaches an external instance.
	Relay *proxy.Relay `json:"relay,omitempty"`
	// Cgroups are the cgroups of the instance's container or tasks, in any network. Their processes may obtain its keys.
	Cgroups []string `json:"cgroups,omitempty"`
	// Checks are the results of the platform's own checks. The Set fills in Since.
	Checks []catalog.CheckState `json:"checks,omitempty"`
	// Redirects lists the definition's HTTP checks that follow redirects, by name.
	Redirects map[string]check.Redirects `json:"redirects,omitempty"`
	// EnvoyLimits is set if the limits of the definition's upstreams are Envoy's thresholds; see envoylimits.Convert.
	EnvoyLimits bool `json:"envoy_limits,omitzero"`
	// Datacenters are the Consul datacenters that the definition's upstreams specify. The Set applies them; see Site.
	Datacenters consul.UpstreamDatacenters `json:"datacenters,omitempty"`
	// Exposed are the HTTP paths that clients outside the mesh may request. They require a Network.
	Exposed []ExposedPath `json:"exposed,omitempty"`
	// Transparent, if not nil, captures the connections from Network, which must not be the host's.
	Transparent *Transparent `json:"transparent,omitempty"`
	// Ingress, if not nil, makes the instance an ingress gateway that its platform configures.
	Ingress *Ingress `json:"ingress,omitempty"`
	// TLSLinks are the services that the instance, a terminating gateway, requires to be called with TLS.
	TLSLinks []catalog.Name `json:"tls_links,omitempty"`
	// Vouched is set if the platform has just found the instance ready. Its checks pass until they first fail.
	Vouched bool `json:"vouched,omitzero"`
	// Drain is set if the instance receives no new traffic. It can still call other services.
	Drain bool `json:"drain,omitzero"`
	// Maintenance is the reason for Drain if the Set has put the instance in maintenance. Sources don't set it.
	Maintenance string `json:"-"`
	// OnlyNodeMaintenance is set if Maintenance comes from the node that the service was imported from.
	OnlyNodeMaintenance bool `json:"-"`
	// Published maps the application's ports, by PortKey, to the host:port at which the platform publishes them. An empty or
	// unspecified host stands for the node's address.
	Published map[string]string `json:"published,omitempty"`
	// Listing is registered with the instance. Sources set only Tags and Consul; see Listed.
	Listing catalog.Listing `json:"listing,omitzero"`
	// Loopback lists the ports that listen only on loopback. Sources don't set it.
	Loopback []uint16 `json:"-"`
	// Stages has the adoption stages in effect, by port name. Sources don't set it.
	Stages map[string]catalog.Stage `json:"-"`
	// Alias, if not empty, is a second name to register for the default port. Sources don't set it; see plan.Alias.
	Alias string `json:"-"`
	// EnforcesRole is set if the ports are registered under the server names of the instance's role. Sources don't set it; see
	// plan.EnforcesRole.
	EnforcesRole bool `json:"-"`
}

// ExposedPath is an HTTP path that is served without mutual TLS or intentions. Both ports are in the instance's network.
type ExposedPath struct {
	Path string `json:"path"`
	// ListenerPort accepts requests on all addresses, and LocalPort receives them on loopback.
	ListenerPort uint16 `json:"listener_port"`
	LocalPort    uint16 `json:"local_port"`
	// HTTP2 is set if the application expects HTTP/2 without TLS.
	HTTP2 bool `json:"http2,omitzero"`
}

// Ingress is an ingress gateway that listens in its instance's network, and calls with its instance's identity.
type Ingress struct {
	// Spec is valid, and has a name that no other instance on the host uses.
	Spec gateway.Gateway `json:"spec"`
	// Wildcard names the listeners that also serve the other HTTP services in the namespace, each at NAME.ingress.*.
	Wildcard []string `json:"wildcard,omitempty"`
	// Address is the IP address to listen on, or empty for all.
	Address string `json:"address,omitempty"`
	// Created is when the instance was created, in Unix nanoseconds. If two instances need the same port, the older one keeps it.
	Created int64 `json:"created"`
}

// WildcardSite returns the name of the site at which Ingress.Wildcard serves a service.
func WildcardSite(service catalog.Name) string { return consul.Label("any-" + service.Name) }

// ConnectNative reports whether the application does its own mutual TLS, as a Connect-native service.
func (s Service) ConnectNative() bool { return s.Definition.Meta[consul.MetaNative] == "true" }

// HasConsulID reports whether the instance came from a Consul registration.
func (s Service) HasConsulID() bool { return s.Definition.Meta[consul.MetaID] != "" }

// Admission says whether the mesh has accepted an instance, regardless of its health. The zero value means that it has.
type Admission struct {
	// Refused is why the instance is not in the mesh. Someone must act to change that.
	Refused string
	// Waiting is what the instance still needs before it can call its upstreams.
	Waiting string
}

// Key names an instance on its node: "namespace/service/id".
func Key(d catalog.Definition) string {
	return cmp.Or(d.Namespace, catalog.DefaultNamespace) + "/" + d.Name + "/" + cmp.Or(d.ID, d.Name)
}

// Group is the set of processes in a container or task, whether or not it defines a service. A service
// file's workload block can refer to it.
type Group struct {
	Container string            `json:"container,omitempty"`
	Labels    map[string]string `json:"labels,omitempty"`
	NomadTask string            `json:"nomad_task,omitempty"`
	Network   netns.Namespace   `json:"network,omitzero"`
	// Address is a container's own IP address, if it has one.
	Address string `json:"address,omitempty"`
	// Published is as in Service.
	Published map[string]string `json:"published,omitempty"`
	// Cgroups are as in proxy.Workload.
	Cgroups []string `json:"cgroups"`
	// Sandbox is the container's runtime, if that normally has its own network stack.
	Sandbox string `json:"sandbox,omitempty"`
}

// Latest stores a source's current state and implements the part of Source that all sources share. The
// zero value is ready to use.
type Latest struct {
	changed changes.Signal
	mu      sync.Mutex
	state   State
}

// State implements Source.
func (l *Latest) State() State {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.state
}

// Changed implements Source.
func (l *Latest) Changed() <-chan struct{} { return l.changed.Next() }

// Publish replaces the state and marks it as known.
func (l *Latest) Publish(s State) {
	s.Known = true
	l.update(func(state *State) { *state = s })
}

// Fail keeps the state, and records why it may be out of date.
func (l *Latest) Fail(err error) { l.update(func(state *State) { state.SetError(err) }) }

func (l *Latest) update(change func(*State)) {
	l.mu.Lock()
	defer l.mu.Unlock()
	before := l.state
	change(&l.state)

	// The services are compared on their own, because most are usually copies.
	sameServices := listdiff.EqualLists(before.Services, l.state.Services)
	before.Services = l.state.Services

	if !sameServices || !reflect.DeepEqual(before, l.state) {
		l.changed.Announce()
	}
}

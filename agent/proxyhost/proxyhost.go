// Package proxyhost manages a host's proxy. It builds the plan, opens the listening sockets, sends
// both to the proxy along with the certificates, and reports to the servers what the proxy is
// enforcing. It can also supervise the proxy process.
package proxyhost

import (
	"context"
	"log/slog"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/identity"
	"github.com/meshd/meshd/agent/internal/stages"
	"github.com/meshd/meshd/agent/ondemand"
	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/server/meshpb"
)

// Identity is the host's identity; see identity.Manager.
type Identity interface {
	TrustDomain() string
	ProxyRoots() ca.Bundle
	Step() ca.Step
	ReportStep(ca.Step, identity.Proxy)
	Client() (meshpb.MeshClient, <-chan struct{})
}

// View is the agent's stream from the servers; see view.View.
type View interface {
	Snapshot() *view.Snapshot
	Changed() <-chan struct{}
	Age() (time.Duration, bool)
	ReportApplied(view.Applied)
}

// Config configures a Manager. Its functions are called without a lock held.
type Config struct {
	Log *slog.Logger
	Dir statedir.Dir
	// ID names the proxy on Feed. Envoy is set if the proxy is Envoy rather than mesh-proxy.
	ID    string
	Envoy bool
	Feed  *feed.Server
	// Lost receives the queued connections that were reset because the proxy stayed down.
	Lost func(proxy.Loss)
	// Metrics is the address of mesh-proxy's metrics endpoint.
	Metrics string
	// NoSockets is set on a simulated host, whose proxy carries no traffic and needs no listening sockets.
	NoSockets bool
	// GatewaysDir holds the certificate files of gateways.
	GatewaysDir string
	// Settings are the inputs of the plan that come from agent.hcl.
	Settings plan.Inputs

	Identity Identity
	View     View
	// Leaves returns the certificates of all services.
	Leaves         func() []*ca.Leaf
	HasCertificate func(catalog.Definition) bool

	// These return the remaining inputs of the plan; see plan.Inputs.
	Services     func() *source.Snapshot
	Places       func(*source.Snapshot) map[string]plan.Place
	Uses         func(*source.Snapshot) []ondemand.Use
	Listing      func(*view.Snapshot) *view.Listing
	CaptureRules func() []*capture.Rules
	// SwappedPorts returns the value of proxy.Config.SwappedPorts. It may be nil.
	SwappedPorts func() []string
	// Dialed returns the value of plan.Inputs.Dialed. It may be nil.
	Dialed func() map[string]*proxy.DialedAddresses
	// Stages is nil on a host that ignores adoption stages.
	Stages *stages.Tracker
	// Offline reports whether the agent has no connection to a server. It may be nil.
	Offline func() bool
	// EgressTopics returns the topics that a forward proxy needs before it accepts connections.
	EgressTopics func() []view.Topic
	// Suspended reports whether the proxy must carry no traffic, because this host is a clone.
	Suspended func() bool
	// Ready returns the instances on Node that pass readiness probes; see plan.AddReadiness.
	Node  string
	Ready func(*source.Snapshot) map[string]bool
	// Triggers signal that any of the above may have changed. For View and Listing, view.View.SettingsChanged is enough.
	Triggers []changes.Source
}

// State is the result of the most recent plan build. Callers must not modify its contents.
type State struct {
	// Config is the newest plan that was fed to the proxy.
	Config proxy.Config
	// Position and Problems belong to the latest plan. Refused is why that plan is not in effect.
	Position catalog.Position
	Problems []plan.Problem
	Refused  string
	// Listeners doesn't name the processes that hold ports; Manager.Listeners does.
	Listeners []ListenerStatus
}

// Manager keeps the host's proxy up to date. It is safe for concurrent use.
type Manager struct {
	cfg                      Config
	planned, announcedChange changes.Signal
	outage                   outage

	mu          sync.Mutex
	state       State
	announced   map[string]announcement // by instance; nil before the first plan
	reannounced map[string]bool         // see TakeAnnounced
	holders     map[string]string       // by listener: why it can't be opened
}

// New returns a Manager that has no plan yet.
func New(cfg Config) *Manager { return &Manager{cfg: cfg, reannounced: map[string]bool{}} }

// Run drives the proxy until ctx ends. Call it once the host has an identity.
func (m *Manager) Run(ctx context.Context) error {
	g, ctx := errgroup.WithContext(ctx)
	for _, run := range []func(context.Context) error{
		m.keepGatewayCertificates,
		m.planProxy,
		m.shareLimits,
		m.rejectUnserved,
		changes.PollWhile(holderInterval, 0, m.findHolders, m.Planned),
		m.reportApplied,
	} {
		g.Go(func() error { return run(ctx) })
	}
	return g.Wait()
}

// Planned returns a channel that is closed after the next round of planning, which follows every change to the plan's inputs or
// to the proxy's status, unless only a position has advanced. Call it before State.
func (m *Manager) Planned() <-chan struct{} { return m.planned.Next() }

// State returns the outcome of the last round of planning.
func (m *Manager) State() State {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.state
}

// Package localapi serves the agent's HTTP API on a Unix socket, which meshctl uses on the host, and
// the readiness endpoint for schedulers. It also defines their request and response types.
package localapi

import (
	"context"
	"log/slog"
	"net/http"
	"time"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/proxyhost"
	"github.com/meshd/meshd/agent/registry"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/observation"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
)

// Services provides the host's active services; see source.Set.
type Services interface {
	Snapshot() *source.Snapshot
	Definitions() []catalog.Definition
}

// View is the agent's stream from the servers; see view.View.
type View interface {
	Snapshot() *view.Snapshot
	Status() view.Status
}

// Proxies are the proxies that are attached to the agent; see feed.Server.
type Proxies interface {
	Status() []feed.ProxyStatus
	Restart(ctx context.Context, id string) (pid int, err error)
}

// Planner provides the result of building the proxy configuration; see proxyhost.Manager.
type Planner interface {
	State() proxyhost.State
	CanCall(catalog.Definition, *view.Snapshot) bool
}

// Telemetry answers queries about the host's traffic; see telemetry.Service.
type Telemetry interface {
	Ask(context.Context, flow.Query) ([]flow.Answer, error)
	Watch(context.Context, flow.Query, func(flow.Answer) error) error
	Recall(context.Context, tally.Question) (tally.Table, tally.Remark, error)
	ServeMeshMetrics(http.ResponseWriter, *http.Request)
}

// Capture controls transparent capture; see capture.Manager.
type Capture interface {
	Rules() []*capture.Rules
	Count(context.Context) capture.Status
	Confirm(context.Context) error
	Off(context.Context) error
}

// Config configures a Server. Requests call its functions concurrently.
type Config struct {
	Log        *slog.Logger
	Node       string
	OldProxies OldProxies
	// Envoy is set if the proxy is Envoy, which the agent can't restart.
	Envoy bool
	// ReadyAddress is where ServeReady listens. Empty disables it.
	ReadyAddress string

	Services  Services
	View      View
	Proxies   Proxies
	Planner   Planner
	Telemetry Telemetry
	Capture   Capture
	// Commands must be one of the sources of Services.
	Commands *Commands

	Status func() Status
	// TrustDomain returns "" until the host has joined.
	TrustDomain  func() string
	Registration func() registry.SyncStatus
	// Settings and Topics return agent.hcl without its secrets, and the content of the view, for support bundles.
	Settings, Topics func() any
	// ResolveWorkload returns the processes that a workload block selects, or why it selects none.
	ResolveWorkload func(catalog.Workload, *source.Snapshot) (proxy.Workload, string)
	PlanCapture     func(context.Context) (capture.Plan, error)
	// PreviewAdoptions asks the servers what would apply to services that the host is about to define.
	PreviewAdoptions func(context.Context, AdoptionQuery) (AdoptionPreview, error)
	// PostponeClosing keeps the ports that are about to close open for a few more seconds.
	PostponeClosing func()
	// Discovery returns the host's listeners and direct connections.
	Discovery func(context.Context) observation.Report

	// ReportCheck records the result of a ttl check.
	ReportCheck func(instance, check string, status catalog.Health, output string) error
	// CaptureOn turns capture on. Unless trial is 0, it is rolled back after that time without a confirmation.
	CaptureOn func(ctx context.Context, trial time.Duration) error
	// Leave takes the node out of the mesh and stops the agent.
	Leave func(context.Context) error
	// PreShutdown drains the host's instances until the agent stops, and waits for their callers to finish.
	PreShutdown func(context.Context) error
}

// Server serves the local API.
type Server struct{ cfg Config }

// New returns a Server that serves nothing yet.
func New(cfg Config) *Server { return &Server{cfg: cfg} }

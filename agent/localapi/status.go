package localapi

import (
	"time"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/check"
	"github.com/meshd/meshd/agent/identity/leaf"
	"github.com/meshd/meshd/agent/ondemand"
	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/proxyhost"
	"github.com/meshd/meshd/agent/registry"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/server/client"
)

// Status is the response of GET /v1/agent/status: the whole state of the host, for
// diagnosis without a server.
type Status struct {
	Node        string    `json:"node"`
	TrustDomain string    `json:"trust_domain,omitempty"` // empty: not joined
	Version     string    `json:"version,omitempty"`
	Session     string    `json:"session"`
	Started     time.Time `json:"started"`
	Now         time.Time `json:"now"`
	JoinError   string    `json:"join_error,omitempty"`
	Address     string    `json:"address,omitempty"` // of the mesh port
	// NodeRecord lists the services that the host may run. It is nil until a server has sent it.
	NodeRecord *catalog.Node `json:"node_record,omitempty"`
	// NodeExpired is when the node certificate expired, if it has. JoinError then explains how to rejoin.
	NodeExpired time.Time `json:"node_expired,omitzero"`
	// ProxyProgram is as in catalog.NodeStatus. ProxySocket is where the proxy connects.
	ProxyProgram string `json:"proxy_program,omitempty"`
	ProxySocket  string `json:"proxy_socket,omitempty"`
	// Server is the connection to the servers.
	Server view.Status `json:"server"`
	// PolicyAge is how many seconds ago a server confirmed that this host has
	// the latest policy. It is null if no server ever has.
	PolicyAge *float64 `json:"policy_age_seconds"`
	// Plan is the position of the latest plan. PlanRefused is why it is not in effect, and Problems lists what it omits.
	Plan         catalog.Position           `json:"plan"`
	PlanRefused  string                     `json:"plan_refused,omitempty"`
	Problems     []plan.Problem             `json:"problems,omitempty"`
	Instances    []Instance                 `json:"instances"`
	Registration registry.SyncStatus        `json:"registration"`
	Leaves       []leaf.Status              `json:"leaves"`
	Proxies      []feed.ProxyStatus         `json:"proxies"`
	Listeners    []proxyhost.ListenerStatus `json:"listeners"`
	// Gateway is true if the host runs an ingress or mesh gateway, and GatewayDrained if one is drained.
	Gateway        bool `json:"gateway,omitzero"`
	GatewayDrained bool `json:"gateway_drained,omitzero"`
	// Denied are the upstreams that intentions don't allow the local services to call.
	Denied []DeniedUpstream `json:"denied,omitempty"`
	Files  []registry.File  `json:"files"`
	// Uses are the services that were looked up or called without an upstream block.
	Uses []ondemand.Use `json:"uses,omitempty"`
	// FolderError is why the service definitions directory can't be read.
	FolderError string `json:"folder_error,omitempty"`
	// Sources are where the instances come from.
	Sources []source.Status `json:"sources,omitempty"`
	// Capture is nil while traffic capture is off.
	Capture *capture.Status `json:"capture,omitempty"`
	// Broken are the problems that are reported to the servers.
	Broken []catalog.Problem `json:"broken,omitempty"`
	// Recent are problems that have not yet lasted long enough to be reported.
	Recent []catalog.Problem `json:"recent,omitempty"`
	// HostChecks are the checks of the clock and DNS that this host passes.
	HostChecks client.HostChecks `json:"host_checks"`
	// Findings are what an operator should change on this host.
	Findings []string `json:"findings,omitempty"`
}

// Instance is one instance of this host.
type Instance struct {
	Service  string                   `json:"service"` // namespace/name
	ID       string                   `json:"id"`
	Identity spiffe.ID                `json:"identity,omitzero"`
	Address  string                   `json:"address"`
	Ports    []catalog.DefinitionPort `json:"ports,omitempty"`
	Health   catalog.Health           `json:"health"`
	Checks   []check.State            `json:"checks,omitempty"`
	// Origin is its file, container, allocation or process.
	Origin string `json:"origin,omitempty"`
	Drain  bool   `json:"drain,omitzero"`
}

// DeniedUpstream is an upstream that may not be called.
type DeniedUpstream struct {
	Source      spiffe.ID `json:"source"`
	Destination spiffe.ID `json:"destination"`
	Reason      string    `json:"reason"`
	// Peer is the destination's peer mesh, or empty for the local mesh.
	Peer string `json:"peer,omitempty"`
}

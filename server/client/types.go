package client

import (
	"encoding/json"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy/flow"
)

// Item is a resource as returned by the API.
type Item struct {
	Kind Kind `json:"kind"`
	// Name is the display name, such as "api", "batch/cron", "api/vm-b/api-2" or "web → api".
	Name string `json:"name"`
	Ref  Ref    `json:"ref"`
	// Revision is the revision of the last write to the spec, for compare-and-set.
	Revision uint64 `json:"revision"`
	// Spec is what was written, byte for byte.
	Spec json.RawMessage `json:"spec"`
	// Status is the resource's observed state. It is absent for kinds without a status.
	Status json.RawMessage `json:"status,omitempty"`
}

// List is a collection, or a page of it, at one position.
type List struct {
	Position catalog.Position `json:"position"`
	Items    []Item           `json:"items"`
	// Continue is the cursor for the next page. It is empty on the last page.
	Continue string `json:"continue,omitempty"`
}

// Selection filters a list or watch. The zero value selects everything.
type Selection struct {
	// Namespace matches the namespace of services, instances and intention destinations. Other kinds have none.
	Namespace string
	// Prefix matches the start of the name, regardless of namespace. It applies to an instance's service and to an intention's destination.
	Prefix string
	// Node matches the node of instances. Other kinds reject it.
	Node string
	// RefersTo matches the intentions that use "label/NAME" or "jwt_provider/NAME", or the nodes that have reported a problem with
	// "node/NAME". Other kinds, watches and 0.7.0 servers reject it.
	RefersTo string
	// Labels are "name=value", or "name" for any value. All must match. Only nodes have labels.
	Labels []string
}

// The types of an Event.
const (
	// EventReset starts a full listing, so the reader must discard its state. It is the first event, and is sent again after a snapshot
	// restore or if the reader falls behind.
	EventReset = "reset"
	// EventPut carries the current state of a resource.
	EventPut = "put"
	// EventDelete is a resource that is gone, or no longer selected.
	EventDelete = "delete"
	// EventPosition marks that everything up to Position has been sent. It follows each full listing and each batch of changes.
	EventPosition = "position"
	// EventError ends the stream. Its data is an Error.
	EventError = "error"
)

// Event is one event in a watch stream.
type Event struct {
	Type string
	// Position is set for EventReset and EventPosition.
	Position catalog.Position
	// Item is set for EventPut. For EventDelete, only its Kind, Name and Ref are set.
	Item Item
}

// NodeStatus is the status of a node's Item.
type NodeStatus struct {
	catalog.NodeStatus
	// State is "connected", "stale" (unreachable), "left" (the node left, shut down, or was unreachable for so long that its instances were removed)
	// or "unknown" (never seen, or Forgotten).
	State string    `json:"state"`
	Since time.Time `json:"since,omitzero"`
	// Instances is the number of instances registered on the node.
	Instances int `json:"instances"`
	// Drain reports whether an operator has drained the node, and DrainSince is when.
	Drain      bool      `json:"drain,omitempty"`
	DrainSince time.Time `json:"drain_since,omitzero"`
	// ForgetAfter is set if the node's join rule or token made it ephemeral.
	ForgetAfter catalog.Duration `json:"forget_after,omitzero"`
	// Implicit reports whether a join created the node's record, and the servers will delete it along with its host, task or pod.
	Implicit bool `json:"implicit,omitzero"`
	// Forgotten reports whether the node's ephemeral host is gone, and only the record that a user created remains.
	Forgotten bool `json:"forgotten,omitzero"`
	// CertificateExpired is when the certificate of a node that isn't connected expired, if it has. The host must then join again.
	CertificateExpired time.Time `json:"certificate_expired,omitzero"`
}

// ServiceStatus is the status of a service's Item.
type ServiceStatus struct {
	Instances int `json:"instances"`
	// Healthy counts the instances that are passing or warning, on a node that holds its lease and reports no problem that keeps them from
	// serving.
	Healthy int `json:"healthy"`
	Stale   int `json:"stale,omitempty"`
	// Down counts the instances that would be healthy if their node could serve them.
	Down int `json:"down,omitzero"`
	// Egress reports whether the service needs no instances, because it represents external hosts that callers reach directly.
	Egress bool `json:"egress,omitzero"`
	// Routed reports whether the service has no instances, and its route or failover sends calls elsewhere. It is also set if no
	// instance is healthy, but the route has moved all calls to peer meshes that can serve them.
	Routed bool `json:"routed,omitzero"`
	// FailedOver reports whether calls that are meant for local instances are served elsewhere, because none is healthy. It is set
	// only if the service has Peers.
	FailedOver bool `json:"failed_over,omitzero"`
	// Peers lists the peer meshes that the service's route, failover or roles can send its calls to.
	Peers []string `json:"peers,omitempty"`
	// RoutingProblem says which calls to a routed service fail, if any do. It names no other service.
	RoutingProblem string `json:"routing_problem,omitempty"`
	// Problems lists the problems that hosts report for the service, most severe first.
	Problems []HostProblem `json:"problems,omitempty"`
	// Implicit reports whether only instances have created the service. It then follows them, and is removed after the last one.
	Implicit bool `json:"implicit,omitzero"`
	// Differences lists how the instances differ from the service, which they do while it changes.
	Differences []PortDifference `json:"differences,omitempty"`
}

// PortDifference is a difference between a port of a service and the service's instances.
type PortDifference struct {
	Port string `json:"port"`
	// Protocol is the protocol that callers use on the port in the meantime.
	Protocol catalog.Protocol `json:"protocol"`
	Text     string           `json:"text"`
	// Unserved reports whether calls to the port fail because no instance serves it.
	Unserved bool `json:"unserved,omitzero"`
	// Command, if set, updates the service to match the instances.
	Command string `json:"command,omitempty"`
}

// HostProblem is a problem and the node that reports it.
type HostProblem struct {
	On string `json:"on"`
	catalog.Problem
}

// InstanceStatus is the status of an instance's Item.
type InstanceStatus struct {
	catalog.InstanceStatus
	// Stale reports whether the instance's node has lost its lease.
	Stale bool `json:"stale,omitempty"`
	// Quarantined reports whether the instance's node is quarantined, so that the servers don't know whether it is down.
	Quarantined bool `json:"quarantined,omitempty"`
	// Down, if not empty, is why the instance is unreachable regardless of its health checks.
	Down string `json:"down,omitempty"`
	// Ejected is nil unless some callers have ejected the instance.
	Ejected *Ejected `json:"ejected,omitempty"`
}

// SetStatus is the status of a set's Item.
type SetStatus struct {
	Members []Ref `json:"members"`
}

// The outcomes of a write.
const (
	ChangeCreated   = "created"
	ChangeUpdated   = "updated"
	ChangeUnchanged = "unchanged"
	ChangeDeleted   = "deleted"
	ChangeDrained   = "drained"
	ChangeUndrained = "undrained"
)

// Change describes the effect of a write on one resource.
type Change struct {
	Kind     Kind            `json:"kind"`
	Name     string          `json:"name"`
	Change   string          `json:"change"`
	Revision uint64          `json:"revision,omitempty"`
	Before   json.RawMessage `json:"before,omitempty"`
	After    json.RawMessage `json:"after,omitempty"`
	// ManagedBy is set only in a dry run. It is "set:NAME" if the existing resource belongs to a set, and "terraform" for an
	// intention, route or rollout that Terraform has written.
	ManagedBy string `json:"managed_by,omitempty"`
}

// Result is the outcome of a write.
type Result struct {
	Position catalog.Position `json:"position"`
	Changes  []Change         `json:"changes"`
	// Warnings describe things that are valid but probably unintended, such as an intention for an unregistered service.
	Warnings []string `json:"warnings,omitempty"`
	// WarningCodes maps the warnings that have a machine-readable code to that code.
	WarningCodes map[string]string `json:"warning_codes,omitempty"`
	DryRun       bool              `json:"dry_run,omitempty"`
	// Digest is set only in a dry run. A write with ?digest= fails unless it changes the same resources from the same values.
	Digest string `json:"digest,omitempty"`
	// Effect is what the write would do to calls. Dry runs have one, and so do writes with WithEffect, unless the servers run 0.7.0.
	Effect *Effect `json:"effect,omitempty"`
}

// ApplyRequest lists writes to apply atomically.
type ApplyRequest struct {
	Resources []Resource `json:"resources"`
	DryRun    bool       `json:"dry_run,omitempty"`
	// Set, if not empty, names the set that the resources belong to. A set has no size limit.
	Set string `json:"set,omitempty"`
	// Prune deletes the members of the set that aren't in Resources.
	Prune bool `json:"prune,omitempty"`
	// PruneConnected lets Prune delete nodes whose hosts are connected, which locks those hosts out. Without it, such a request
	// fails with CodeConflict.
	PruneConnected bool `json:"prune_connected,omitempty"`
	// RefuseConnected overrides PruneConnected. Client sets it for every other prune, because 0.7.0 servers refuse only on request.
	RefuseConnected bool `json:"refuse_connected,omitempty"`
}

// HistorySelection filters the intention history. The zero value selects everything.
type HistorySelection struct {
	// Namespace matches the namespace of the destination.
	Namespace string
	// Source and Destination use the same syntax as in an intention.
	Source, Destination string
	Since               time.Time
	// Limit is the maximum number of transactions. Zero means no limit.
	Limit int
}

// History is a list of changes to intentions, or one page of it, newest first.
type History struct {
	Position     catalog.Position `json:"position"`
	Transactions []Transaction    `json:"transactions"`
	// Continue is the cursor for the next page. It is empty on the last page.
	Continue string `json:"continue,omitempty"`
}

// Transaction is a group of changes that were committed together.
type Transaction struct {
	// Revision identifies the transaction. See UndoRequest.
	Revision uint64    `json:"revision"`
	At       time.Time `json:"at"`
	// By identifies the author, and ByName is the author's display name.
	By     string `json:"by"`
	ByName string `json:"by_name,omitempty"`
	// Note describes an operation other than a plain write, such as "undo 12" or "set shop".
	Note    string   `json:"note,omitempty"`
	Changes []Change `json:"changes"`
}

// UndoRequest reverts a transaction by committing a new one.
type UndoRequest struct {
	Revision uint64 `json:"revision"`
	// Force overwrites resources that have changed again since the transaction.
	Force  bool `json:"force,omitempty"`
	DryRun bool `json:"dry_run,omitempty"`
}

// DrainRequest takes a node or an instance out of service.
type DrainRequest struct {
	Reason string `json:"reason,omitempty"`
	// CloseSessionsWithin, if not 0, makes the host's proxy close open sessions gradually, within this time.
	CloseSessionsWithin catalog.Duration `json:"close_sessions_within,omitzero"`
}

// Resource pairs a spec with its kind, so that the spec's bytes can be stored unmodified.
type Resource struct {
	Kind Kind            `json:"kind"`
	Spec json.RawMessage `json:"spec"`
}

// AccessRequest asks whether a request would be allowed.
type AccessRequest struct {
	// Source is "web", "ns/web" or a SPIFFE ID; Destination "api" or "ns/api".
	Source      string `json:"source"`
	Destination string `json:"destination"`
	// Port is the name of the destination's port. Empty means the default port.
	Port string `json:"port,omitempty"`
	// Method and Path describe an HTTP request. Set both or neither.
	Method  string              `json:"method,omitempty"`
	Path    string              `json:"path,omitempty"`
	Headers map[string][]string `json:"headers,omitempty"`
	// WithActivity makes Client.Explain set Explanation.Activity, which can take a few seconds. It is sent in the URL.
	WithActivity bool `json:"-"`
}

// ReasonDepends is the Reason of an Access when HTTP rules decide per request and the AccessRequest didn't specify a request.
const ReasonDepends = "depends-on-request"

// Access is an authorization decision, made by the same evaluator that proxies use.
type Access struct {
	Allowed bool `json:"allowed"`
	// Reason is the decision's code, and Text is its explanation.
	Reason string `json:"reason"`
	Text   string `json:"text"`
	// Intention is the deciding intention, if any.
	Intention *Item `json:"intention,omitempty"`
	// Rule is the index of the rule that decided, -1 if none did.
	Rule int `json:"rule"`
	// Peer is set if Allowed means only that this peer mesh doesn't rule the call out. Its own proxies make the decision.
	Peer string `json:"peer,omitempty"`
	// Observed is set if something in observe mode would reverse the decision.
	Observed intentions.Observation `json:"observed,omitzero"`
}

// The marks of a Fact.
const (
	FactOK   = "ok"
	FactWarn = "warn"
	FactFail = "fail"
)

// Fact is one line of an explanation.
type Fact struct {
	Mark string `json:"mark"`
	Text string `json:"text"`
	// Verdict is VerdictNoEvidence if nothing was observed that confirms or refutes the fact. Mark is then only a fallback for
	// clients that ignore Verdict. If Verdict is empty, Mark decides.
	Verdict string `json:"verdict,omitempty"`
}

// Explanation describes how the mesh would handle a request, and why.
type Explanation struct {
	Position catalog.Position `json:"position"`
	// Verdict is "ALLOWED", "DENIED by policy", "DEPENDS on the request", "REDIRECTED" or "ALLOWED, but it cannot be served now". With
	// ext_authz it may also be "ALLOWED, if the authorizer agrees", "DENIED by ext_authz" or "REFUSED for its path". If a peer mesh gets
	// the request, it is "ALLOWED, if peer NAME agrees" instead of "ALLOWED". For an error ID, it is
	// the outcome of that request: "DENIED by policy", "REFUSED on the mesh port: …", "FAILED: …" or, only on the caller's host, "ANSWERED
	// by the destination's proxy: …".
	Verdict string   `json:"verdict"`
	Access  Access   `json:"access"`
	Works   bool     `json:"works"`
	Facts   []Fact   `json:"facts"`
	Next    []string `json:"next,omitempty"`
	// Routing is nil for a call within the mesh to a destination without a route or service policy.
	// Access applies to the request as routing forwards it.
	Routing *Routing `json:"routing,omitempty"`
	// Records lists the records for the requested error ID, newest first, from both sides if both have one.
	Records []flow.Record `json:"records,omitempty"`
	// Activity is set only with AccessRequest.WithActivity. It doesn't affect the other fields, which follow from configuration and health checks.
	Activity *Activity `json:"now,omitempty"`
}

// JoinToken is a newly created join token. The secret is returned only once.
type JoinToken struct {
	Token   string    `json:"token"`
	Expires time.Time `json:"expires"`
	// Accessor identifies the token in JoinTokens. A peering token has none.
	Accessor string `json:"accessor,omitempty"`
	// NodeRevoked reports whether the node is revoked. A token with Replace readmits a host under that name.
	NodeRevoked bool `json:"node_revoked,omitempty"`
	// Warnings describe the token's limitations.
	Warnings []string `json:"warnings,omitempty"`
	// WarningCodes maps the warnings that have a machine-readable code to that code.
	WarningCodes map[string]string `json:"warning_codes,omitempty"`
}

// Rollout reports the progress of a change across the affected proxies.
type Rollout struct {
	Position catalog.Position `json:"position"`
	Services []RolloutService `json:"services"`
	// Done reports whether every affected proxy has applied the position.
	Done bool `json:"done"`
	// Closed is how many connections the affected proxies have closed because of denies since they started.
	Closed uint64 `json:"closed"`
	// Refused lists the proxies that rejected the plan, with their reasons.
	Refused []string `json:"refused,omitempty"`
	// Mismatched lists the proxies whose enforced content differs from the servers', with the reasons. They don't count as applied until
	// they are repaired, which is automatic.
	Mismatched []string `json:"mismatched,omitempty"`
	// Unasked lists the servers that have agents connected but couldn't be queried. The status of those agents' proxies is unknown.
	Unasked []string `json:"unasked,omitempty"`
	// Pending lists the nodes that haven't applied the position, except those whose certificates have expired. Uncertain means that
	// the servers started too recently to know whether there are more. Both are for the servers' own use; see Enforcement.
	Pending   []string `json:"-"`
	Uncertain bool     `json:"-"`
	// Warnings name the hosts that Done doesn't cover, because they have shut down and may have booted without reaching the servers.
	Warnings []string `json:"warnings,omitempty"`
}

// Propagation is the preferred name for Rollout, which has nothing to do with canary releases.
type Propagation = Rollout

// RolloutService is the progress of a Rollout for one service.
type RolloutService struct {
	Service string `json:"service"`
	Applied int    `json:"applied"`
	Total   int    `json:"total"`
}

// Status describes the server that handled the request, and its state.
type Status struct {
	Server      string `json:"server"`
	Version     string `json:"version"`
	TrustDomain string `json:"trust_domain"`
	// Cluster is the cluster's permanent ID, which is stored in its state.
	Cluster      string           `json:"cluster,omitempty"`
	FeatureLevel int              `json:"feature_level"`
	Position     catalog.Position `json:"position"`
	Started      time.Time        `json:"started"`
	Nodes        int              `json:"nodes"`
	Connected    int              `json:"connected"`
	Proxies      []ProxyStatus    `json:"proxies"`
	// Held lists the quarantined nodes, which went silent together with more than half of all nodes. None of them is marked unreachable
	// until they come back or are released.
	Held []string `json:"held,omitempty"`
	// Members lists the servers as known to the responding server, which doesn't query the others.
	Members []Member `json:"members"`
}

// Released lists the quarantined nodes that have been marked unreachable.
type Released struct {
	Nodes []string `json:"nodes"`
}

// ProxyStatus is the last status that a proxy reported.
type ProxyStatus struct {
	Node  string `json:"node"`
	Proxy string `json:"proxy"`
	// Connected reports whether the proxy's node holds its lease. If not, this is the last status before the lease was lost.
	Connected bool `json:"connected"`
	// Position is the latest state position that the proxy's current plan reflects.
	Position catalog.Position `json:"position"`
	Refused  string           `json:"refused,omitempty"`
	Closed   uint64           `json:"closed"`
	// Mismatch explains how the proxy's enforced content differs from the servers', regardless of Position.
	Mismatch string `json:"mismatch,omitempty"`
	// Behind reports whether the proxy has applied none of its pending changes for several seconds.
	Behind bool `json:"behind,omitempty"`
	// HostChecks is zero unless the agent on the proxy's host is connected.
	HostChecks HostChecks `json:"host_checks,omitzero"`
}

// HostChecks lists the checks of its environment that a host currently passes. False doesn't imply a failure, which
// the node reports as a problem: the check may not apply or have a result yet.
type HostChecks struct {
	// Clock means that the host's clock is within a minute of its server's.
	Clock bool `json:"clock,omitzero"`
	// MeshNames means that applications on the host can resolve mesh names.
	MeshNames bool `json:"mesh_names,omitzero"`
	// DNSForwarding means that the agent can forward queries for other names.
	DNSForwarding bool `json:"dns_forwarding,omitzero"`
}

package proxy

import (
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
)

// HostRoles lets a proxy send and respond to role probes, which find a role's holder without the servers. See proxy/internal/roles/DESIGN.md.
type HostRoles struct {
	// Node is this host's node name.
	Node string `json:"node"`
	// Offline is set while the agent has no connection to a server.
	Offline bool `json:"offline,omitzero"`
}

// ClusterRoles has what a proxy needs to recompute a cluster's Endpoints and RoleHolders from role probes.
type ClusterRoles struct {
	// Source is the local service whose certificate the probes present.
	Source   spiffe.ID     `json:"source"`
	Declared traffic.Roles `json:"declared"`
	// Subset, if set, limits the cluster to the endpoints in that subset.
	Subset string `json:"subset,omitempty"`
	// Candidates are all of the service's instances, whatever their role and health.
	Candidates []RoleCandidate `json:"candidates,omitempty"`
	// InPeers is zero unless an instance in a peer mesh claims one of the roles.
	InPeers PeerRoles `json:"in_peers,omitzero"`
}

// PeerRoles describes the roles that instances in peer meshes claim.
type PeerRoles struct {
	// Sites lists, by subset, where its calls go instead of to the cluster's own endpoints.
	Sites map[string]RoleSite `json:"sites,omitempty"`
	// Claimed lists the exclusive roles with a current claim in a peer mesh, whether or not it can take calls.
	Claimed []string `json:"claimed,omitempty"`
}

// RoleSite is a role in a peer mesh. Its endpoints are in the cluster that PeerClusterName names.
type RoleSite struct {
	Peer string `json:"peer"`
	Role string `json:"role"`
}

// RoleMember is the servers' last record of an instance of a service with roles.
type RoleMember struct {
	Node     string `json:"node"`
	Instance string `json:"instance"`
	// Address and ServerName reach the instance's proxy regardless of its role.
	Address     string `json:"address"`
	ServerName  string `json:"server_name"`
	Role        string `json:"role,omitempty"`
	Healthy     bool   `json:"healthy,omitzero"`
	Drained     bool   `json:"drained,omitzero"`
	Stale       bool   `json:"stale,omitzero"`
	Quarantined bool   `json:"quarantined,omitzero"`
}

// RoleCandidate is an instance that could become an endpoint of a cluster.
type RoleCandidate struct {
	RoleMember
	// Endpoint is the port as it is registered. It is zero if the instance doesn't serve the cluster's port.
	Endpoint Endpoint `json:"endpoint,omitzero"`
	// Subsets has the value of Endpoint.Subsets for each role that the instance could hold, and for "".
	Subsets map[string]string `json:"subsets,omitempty"`
}

// RoleQuery asks the agent for a RoleStatus.
type RoleQuery struct {
	// Resolved has the results of the proxy's own probes, so that the agent's DNS server can agree with it.
	Resolved []ResolvedRole `json:"resolved,omitempty"`
}

// ResolvedRole is how a caller uses an instance as a result of role probes.
type ResolvedRole struct {
	Key catalog.InstanceKey `json:"key"`
	// Role is empty if the instance has none, or if its claim lost.
	Role   string `json:"role,omitempty"`
	Usable bool   `json:"usable,omitzero"`
	// Tier is as in Endpoint.
	Tier int `json:"tier,omitzero"`
}

// RoleStatus is the agent's response to a RoleQuery.
type RoleStatus struct {
	Instances []LocalRole `json:"instances,omitempty"`
}

// LocalRole is what the agent currently knows about one of its instances.
type LocalRole struct {
	Service  catalog.Name `json:"service"`
	Instance string       `json:"instance"`
	Role     string       `json:"role,omitempty"`
	Healthy  bool         `json:"healthy,omitzero"`
	// Checked is false while Role rests on the results of a previous agent process.
	Checked bool `json:"checked,omitzero"`
	// Confirmed is set if the agent is connected to a server that has accepted the instance's latest registration.
	Confirmed bool `json:"confirmed,omitzero"`
}

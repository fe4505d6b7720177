package client

import (
	"context"
	"net/http"
	"net/netip"
	"net/url"

	"github.com/meshd/meshd/catalog"
)

// Discovery is the traffic that hosts observe outside the mesh, limited to what the caller may read.
type Discovery struct {
	Hosts     []DiscoveryHost      `json:"hosts"`
	Workloads []DiscoveredWorkload `json:"workloads"`
	Calls     []DirectCall         `json:"calls"`
	Coverage  Coverage             `json:"coverage"`
	// Ignored are the connection attempts that don't come from working callers. They aren't in Calls or Coverage.
	Ignored []IgnoredCall `json:"ignored,omitempty"`
	// Lost are the captured calls that never reached a proxy.
	Lost []LostCall `json:"lost,omitempty"`
}

// A LostCall summarizes the connections from one caller to one address that were redirected to the caller's proxy,
// but that a filter on its host dropped or rejected. Connections restarts from zero with the agent.
type LostCall struct {
	DirectCall
	// Blocked is set if no similar connection has reached the proxy since.
	Blocked bool `json:"blocked,omitzero"`
}

// DiscoveryHost describes how completely one host observes its traffic.
type DiscoveryHost struct {
	// Node is empty for the hosts that the caller may not read.
	Node string `json:"node"`
	// Observed is how long the host has been observing.
	Observed catalog.Duration `json:"observed,omitzero"`
	// Unknown is why the observations are incomplete, if they are: "silent", "disabled", "failed", "overflow" or "conflict".
	Unknown string `json:"unknown,omitempty"`
	// Connect is "held" if connect() to an adopted address ends there as it would without the mesh. Otherwise, it is "unprivileged",
	// "unavailable", or empty if that isn't known.
	Connect string `json:"connect,omitempty"`
}

// A DirectEndpoint is one end of a DirectCall. Unknown fields are empty.
type DirectEndpoint struct {
	// Service is the workload's service. If Proposed is set, it is only the name that the host proposes.
	Service   catalog.Name `json:"service,omitzero"`
	Proposed  bool         `json:"proposed,omitzero"`
	Node      string       `json:"node,omitempty"`
	Unit      string       `json:"unit,omitempty"`
	User      string       `json:"user,omitempty"`
	Container string       `json:"container,omitempty"`
	// Captured is set if the host can redirect the workload's calls to the mesh.
	Captured bool `json:"captured,omitzero"`
}

// A DiscoveredWorkload is a defined or proposed instance on a host.
type DiscoveredWorkload struct {
	DirectEndpoint
	Instance string `json:"instance,omitempty"`
	// Adoptable is set if root on the host has allowed stages to affect the instance.
	Adoptable bool `json:"adoptable,omitzero"`
	// Stage is the stage that is in effect on the host.
	Stage catalog.Stage    `json:"stage,omitempty"`
	Ports []DiscoveredPort `json:"ports,omitempty"`
	// Users run the unit of an accepted instance that has ports. It is empty if they aren't known.
	Users []UnitUser `json:"users,omitempty"`
}

// A UnitUser is a user that runs a unit's processes. The fields describe its processes outside the unit, such as tools.
type UnitUser struct {
	Name string `json:"name"`
	// Service is the identity that they have, if any.
	Service catalog.Name `json:"service,omitzero"`
	// Exempt is set if closing the instance's ports doesn't affect them.
	Exempt bool `json:"exempt,omitzero"`
}

// A DiscoveredPort is a port of a DiscoveredWorkload.
type DiscoveredPort struct {
	Name string `json:"name,omitempty"`
	Port uint16 `json:"port"`
	// UDP is set for a UDP port, whose traffic isn't observed.
	UDP bool `json:"udp,omitzero"`
	// Addresses are the addresses at which other hosts reach the port directly.
	Addresses []netip.AddrPort `json:"addresses,omitempty"`
	// Shared are the port's addresses in use that other hosts have on their interfaces too.
	Shared []netip.AddrPort `json:"shared,omitempty"`
	// Closed is set if direct connections are refused.
	Closed bool `json:"closed,omitzero"`
	// Excluded explains why no stage can affect the port, if that is so.
	Excluded string `json:"excluded,omitempty"`
	// NoCallerAddress explains why the application can't see its callers' addresses, if that is so.
	NoCallerAddress string `json:"no_caller_address,omitempty"`
	// Dialed is nil unless the adoption's preserve_dialed_address affects the port, or would if it were set.
	Dialed *DialedSupport `json:"dialed,omitempty"`
	// Localhost are the loopback addresses at which the port's host captures its own callers once the port is closed.
	Localhost []netip.AddrPort `json:"localhost,omitempty"`
}

// A DirectCall summarizes the TCP connections from one caller to one address that bypass the mesh.
type DirectCall struct {
	Source      DirectEndpoint `json:"source"`
	Destination DirectEndpoint `json:"destination"`
	// From is the caller's IP address. It is zero if there were too many callers to list.
	From netip.Addr `json:"from,omitzero"`
	// To is the address that the caller connects to, and Port is the name of the destination's port.
	To   netip.AddrPort `json:"to"`
	Port string         `json:"port,omitempty"`
	// Connections is cumulative. Refused counts the ones that arrived while the port was closed.
	Connections uint64 `json:"connections"`
	Refused     uint64 `json:"refused,omitzero"`
	Open        int    `json:"open,omitzero"`
	// ReplacedBy is the systemd unit that has taken over the calls, if the caller is a cron job that seems to have been removed.
	ReplacedBy string `json:"replaced_by,omitempty"`
	// Idle is the time since the last new connection.
	Idle catalog.Duration `json:"idle,omitzero"`
	// Routed is set if the caller's new connections to this address now go through the mesh.
	Routed bool `json:"routed,omitzero"`
	// Connected is set if a host saw one of the connections succeed.
	Connected bool `json:"connected,omitzero"`
}

// An IgnoredCall summarizes connection attempts that don't count as a caller.
type IgnoredCall struct {
	DirectCall
	// Reason is IgnoredFailed or IgnoredScan.
	Reason string `json:"reason"`
}

// The reasons to ignore a call.
const (
	// IgnoredFailed means that none of the connections succeeded.
	IgnoredFailed = "failed"
	// IgnoredScan means that the connections look like a port scan.
	IgnoredScan = "scan"
)

// Coverage counts the pairs of a caller and a destination, by how their traffic travels.
type Coverage struct {
	Protected int `json:"protected"`
	Direct    int `json:"direct"`
	// Unknown counts the pairs whose hosts don't observe direct connections.
	Unknown int `json:"unknown"`
}

// A DiscoveryOption limits what Client.Discovery queries.
type DiscoveryOption func(url.Values)

// OnlyOptedIn queries only the hosts that have turned discovery on. If there are none, the result is empty.
func OnlyOptedIn() DiscoveryOption {
	return func(query url.Values) { query.Set("opted_in", "true") }
}

// Discovery returns the traffic outside the mesh. service is SERVICE, NAMESPACE/SERVICE or NAMESPACE/*, and matches either end of a call.
// If it is empty, everything matches.
func (c *Client) Discovery(ctx context.Context, service string, options ...DiscoveryOption) (Discovery, error) {
	query := url.Values{}
	if service != "" {
		query.Set("service", service)
	}
	for _, option := range options {
		option(query)
	}

	return do[Discovery](ctx, c, http.MethodGet, "/v1/discovery?"+query.Encode(), nil)
}

// DialedSupport describes what an application can't see even with preserve_dialed_address. Each field is a reason, or empty.
type DialedSupport struct {
	NoDialedAddress string `json:"no_dialed_address,omitempty"`
	NoCallerAddress string `json:"no_caller_address,omitempty"`
}

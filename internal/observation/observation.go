// Package observation defines what an agent reports about the listeners and the direct TCP connections on its host.
//
// A report never contains payloads or command lines. Servers treat it as untrusted.
package observation

import (
	"net/netip"
	"time"

	"github.com/meshd/meshd/catalog"
)

// Report is one host's observations.
type Report struct {
	// Discovering is set if root has opted in and observation works. Otherwise, the report covers only protected ports.
	Discovering bool `json:"discovering,omitzero"`
	// Error explains why observation doesn't work, although root has opted in.
	Error string `json:"error,omitempty"`
	// Observed is how long the host has been observing. Reports use durations, because hosts' clocks may differ.
	Observed time.Duration `json:"observed,omitzero"`
	// Overflowed is set if a limit made the host drop observations.
	Overflowed bool `json:"overflowed,omitzero"`
	// OnlySummarized is set if Summaries account for all that was dropped.
	OnlySummarized bool `json:"only_summarized,omitzero"`
	// Connect is how the host handles connection attempts to adopted services.
	Connect ConnectMode `json:"connect,omitempty"`
	// Addresses are the host's own, without loopback.
	Addresses []netip.Addr `json:"addresses,omitempty"`

	Listeners []Listener `json:"listeners,omitempty"`
	Outbound  []Outbound `json:"outbound,omitempty"`
	Inbound   []Inbound  `json:"inbound,omitempty"`
	Summaries []Summary  `json:"summaries,omitempty"`

	// Proposals are the services that the host would define. Instances are the ones that it has defined.
	Proposals []Proposal `json:"proposals,omitempty"`
	Instances []Instance `json:"instances,omitempty"`

	// Paths and Upstreams are the only fields in the response to a PathTest.
	Paths     PathResults      `json:"paths,omitempty"`
	Upstreams []UpstreamResult `json:"upstreams,omitempty"`
}

// ConnectMode says what connect() to an adopted address does on a host.
type ConnectMode string

// The modes. In all but ConnectHeld, the proxy accepts a connection before its destination has.
const (
	// ConnectHeld means that connect() succeeds, is refused or hangs as it would without the mesh.
	ConnectHeld ConnectMode = "held"
	// ConnectUnprivileged means that the agent lacks CAP_NET_RAW.
	ConnectUnprivileged ConnectMode = "unprivileged"
	// ConnectUnavailable stands for any other obstacle, which the host reports as a problem.
	ConnectUnavailable ConnectMode = "unavailable"
)

// Owner identifies the workload that a socket belongs to. Unknown fields are empty.
type Owner struct {
	Unit      string `json:"unit,omitempty"`
	User      string `json:"user,omitempty"`
	Container string `json:"container,omitempty"`
	// Service is the defined service that the workload belongs to, if any.
	Service catalog.Name `json:"service,omitzero"`
}

// Listener is a listening socket, or a port that a container publishes.
type Listener struct {
	Owner
	// Address is in the host's network, and may be a wildcard.
	Address netip.AddrPort `json:"address"`
	// ContainerPort is the port inside the container, for a published port.
	ContainerPort uint16 `json:"container_port,omitzero"`
	// UDP listeners are reported, but their traffic isn't observed.
	UDP bool `json:"udp,omitzero"`
}

// Usage counts the connections between one caller and one port.
type Usage struct {
	// Connections is cumulative. It includes failed attempts, and the connections that were already open when observation started.
	Connections uint64 `json:"connections"`
	Open        int    `json:"open,omitzero"`
	// Idle is the time since the last new connection.
	Idle time.Duration `json:"idle,omitzero"`
	// Outcome is empty for captured connections.
	Outcome Outcome `json:"outcome,omitempty"`
}

// Outbound describes the connections that a local workload makes to one address.
type Outbound struct {
	Owner
	Usage
	Destination netip.AddrPort `json:"destination"`
	// Captured is set if the connections were redirected to the proxy. Otherwise, they were direct.
	Captured bool `json:"captured,omitzero"`
	// ReplacedBy is the unit that has taken over these calls, if they came from a cron job that seems to have been removed.
	ReplacedBy string `json:"replaced_by,omitempty"`
	// Lost is zero unless Captured is set.
	Lost Lost `json:"lost,omitzero"`
}

// Lost counts the captured connections that a filter on the caller's host kept from reaching its proxy. See agent/internal/observe/DESIGN.md.
type Lost struct {
	// Connections is cumulative since the agent started.
	Connections uint64 `json:"connections"`
	// Idle is the time since the latest one.
	Idle time.Duration `json:"idle,omitzero"`
	// Blocked is set if no similar connection has reached the proxy since.
	Blocked bool `json:"blocked,omitzero"`
}

// Inbound describes the direct connections from one remote address to a local port.
type Inbound struct {
	Usage
	// Source is zero for the total of the sources that exceeded the quota.
	Source netip.Addr `json:"source,omitzero"`
	// Destination is the address before any DNAT.
	Destination netip.AddrPort `json:"destination"`
	// Refused counts the connections that arrived while the port was protected.
	Refused uint64 `json:"refused,omitzero"`
}

// Proposal is a service definition for a workload that has none. Root must accept it.
type Proposal struct {
	Owner
	Name string `json:"name"`
	// Ports are in the host's network.
	Ports []uint16 `json:"ports,omitempty"`
	// Address is where the proxy reaches the ports. It is zero for catalog.DefaultAddress.
	Address netip.Addr `json:"address,omitzero"`
	// Localhost has the IP addresses that each port's Port.Localhost will have once root accepts the proposal.
	Localhost []netip.Addr `json:"localhost,omitempty"`
}

// Instance is the adoption state of a defined instance.
type Instance struct {
	Service catalog.Name `json:"service"`
	ID      string       `json:"id"`
	// Adoptable is set if root has allowed stages to affect the instance.
	Adoptable bool `json:"adoptable,omitzero"`
	// Captured is set if the kernel can redirect the instance's own calls.
	Captured bool `json:"captured,omitzero"`
	// Stage is the stage that is in effect in the kernel and the proxy.
	Stage catalog.Stage `json:"stage,omitempty"`
	Ports []Port        `json:"ports,omitempty"`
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

// Port is the adoption state of an instance's port.
type Port struct {
	Name string `json:"name"`
	// Port is the number in the host's network, which for a container is the published port.
	Port uint16 `json:"port"`
	// Closed is set if direct connections are refused.
	Closed bool `json:"closed,omitzero"`
	// Excluded explains why no stage can affect the port, if that is so.
	Excluded string `json:"excluded,omitempty"`
	// NoCallerAddress explains why the application can't see its callers' addresses, if that is so.
	NoCallerAddress string `json:"no_caller_address,omitempty"`
	// Dialed is nil unless the adoption's preserve_dialed_address affects the port, or would if it were set.
	Dialed *DialedSupport `json:"dialed,omitempty"`
	// Localhost are the loopback addresses at which the host captures its own callers once the port is closed.
	Localhost []netip.AddrPort `json:"localhost,omitempty"`
}

// DialedSupport describes what an application can't see even with preserve_dialed_address. Each field is a reason, or empty.
type DialedSupport struct {
	NoDialedAddress string `json:"no_dialed_address,omitempty"`
	NoCallerAddress string `json:"no_caller_address,omitempty"`
}

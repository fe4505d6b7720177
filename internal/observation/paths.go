package observation

import (
	"net/netip"
	"time"

	"github.com/meshd/meshd/catalog"
)

const (
	// MaxProbes limits the probes in one PathTest.
	MaxProbes = 256
	// PathTestTimeout is how long a host has for all of its probes.
	PathTestTimeout = 7 * time.Second
)

// A PathTest asks hosts to try the connections that mesh calls to a service would need. See agent/internal/stages/DESIGN.md.
type PathTest struct {
	Service catalog.Name `json:"service"`
	// PreserveDialedAddress is the value that the adoption's setting will have.
	PreserveDialedAddress bool    `json:"preserve_dialed_address,omitzero"`
	Probes                []Probe `json:"probes"`
	// Upstream, if set, replaces the probes.
	Upstream *UpstreamTest `json:"upstream,omitempty"`
}

// A Probe is one connection attempt. Either MeshPort or LastHop is set.
type Probe struct {
	// Node is the host that makes the attempt.
	Node     string        `json:"node"`
	MeshPort MeshPortProbe `json:"mesh_port,omitzero"`
	LastHop  LastHopProbe  `json:"last_hop,omitzero"`
}

// A MeshPortProbe tests the connection from a caller's host to an instance's proxy.
type MeshPortProbe struct {
	Address string `json:"address"`
	// ServerName is the name of a readiness probe, which proxies don't record as a call.
	ServerName string `json:"server_name"`
}

// A LastHopProbe tests the connection from an instance's proxy to its application.
type LastHopProbe struct {
	Instance string `json:"instance"`
	// Dialed is the adopted address that the caller connects to.
	Dialed netip.AddrPort `json:"dialed"`
	Link   Link           `json:"link"`
}

// A Link holds the addresses of a connection to a mesh port, as the caller's host sees them.
type Link struct {
	From netip.Addr `json:"from"`
	To   netip.Addr `json:"to"`
}

// PathResults holds a host's results, by their index in PathTest.Probes.
type PathResults map[int]ProbeResult

// A ProbeResult is the result of a Probe. If neither Passed nor Failed is set, the probe couldn't tell.
type ProbeResult struct {
	Passed bool `json:"passed,omitzero"`
	Failed bool `json:"failed,omitzero"`
	// Reason is why the probe didn't pass.
	Reason string `json:"reason,omitempty"`
	// Link is set if a MeshPortProbe connected.
	Link Link `json:"link,omitzero"`
}

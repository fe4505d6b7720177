// Package directcall predicts what happens to the calls that hosts observe outside the mesh, as their destinations are adopted.
package directcall

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/client"
)

// A Verdict is what the intentions say about one caller of one port.
type Verdict int

// The verdicts.
const (
	// NoIntention means that no intention matches, so the mesh denies the caller by default.
	NoIntention Verdict = iota
	// Observed means that no intention matches, but the namespace's observe mode allows the caller.
	Observed
	Allowed
	Denied
	// PerRequest means that HTTP rules or a JWT requirement decide.
	PerRequest
)

// A Path is what happens to a caller's new connections.
type Path int

// The paths.
const (
	Direct Path = iota
	Meshed
	// Filtered connections go through the mesh, which may deny some of their requests.
	Filtered
	DeniedByDefault
	DeniedByIntention
	Refused
)

// Works reports whether at least some calls succeed on the path.
func (p Path) Works() bool { return p == Direct || p == Meshed || p == Filtered }

// Reason explains why calls fail on the path. It is empty if none do.
func (p Path) Reason() string {
	switch p {
	case Filtered:
		return "its intention allows only some requests"
	case DeniedByDefault:
		return "no intention allows it"
	case DeniedByIntention:
		return "an intention denies it"
	case Refused:
		return "it connects directly, and the port would be closed"
	default:
		return ""
	}
}

// Settings are the parts of the configuration that decide the path of a call.
type Settings struct {
	// Adoption and Node belong to the call's destination. They are zero if they don't exist.
	Adoption catalog.Adoption
	Node     catalog.Node
	Verdict  Verdict
}

// PathOf predicts the path of an observed call under the given settings.
func PathOf(call client.DirectCall, workloads []client.DiscoveredWorkload, s Settings) Path {
	workload, port := DestinationOf(call, workloads)
	if port.Excluded != "" || call.Destination.Proposed {
		return Direct
	}

	if call.Source.Captured && (s.captures(call, workload) || CapturesLocalhost(call, workloads, s.Adoption)) {
		switch s.Verdict {
		case Allowed, Observed:
			return Meshed
		case PerRequest:
			return Filtered
		case Denied:
			return DeniedByIntention
		default:
			return DeniedByDefault
		}
	}

	protectedByHost := port.Closed && workload.Stage != catalog.StageClosed
	if (protectedByHost || Closes(s.Adoption, workload, port)) && !Exempt(call) {
		return Refused
	}

	return Direct
}

func (s Settings) captures(call client.DirectCall, workload client.DiscoveredWorkload) bool {
	if slices.Contains(s.Node.IPs(), call.To.Addr()) {
		return true
	}

	_, approved := FindAddress(s.Adoption, call.To)
	if !approved || !workload.Adoptable {
		return false
	}

	if s.Adoption.Stage == catalog.StageRouted {
		return s.Verdict != NoIntention && s.Verdict != Observed
	}

	return s.Adoption.Stage.AtLeast(catalog.StageEnforced)
}

// FindAddress returns the adoption's entry for an address.
func FindAddress(adoption catalog.Adoption, address netip.AddrPort) (catalog.AdoptedAddress, bool) {
	for _, entry := range adoption.Addresses {
		parsed, err := netip.ParseAddrPort(entry.Address)
		if err == nil && parsed == address {
			return entry, true
		}
	}

	return catalog.AdoptedAddress{}, false
}

// Closes reports whether the adoption closes a port of a workload.
func Closes(adoption catalog.Adoption, workload client.DiscoveredWorkload, port client.DiscoveredPort) bool {
	return adoption.Stage == catalog.StageClosed && workload.Adoptable && port.Excluded == "" &&
		!slices.Contains(adoption.OpenPorts, port.Name)
}

// Exempt reports whether a closed port still accepts the call: on its own host, it admits its own service and root.
func Exempt(call client.DirectCall) bool {
	source := call.Source
	if source.Node == "" || source.Node != call.Destination.Node {
		return false
	}

	if source.Captured {
		return source.Service == call.Destination.Service
	}

	return source.Container == "" && (source.User == "root" || source.User == "0")
}

// DestinationOf returns the workload and the port that a call reaches, or zero values if its host didn't report them.
func DestinationOf(call client.DirectCall, workloads []client.DiscoveredWorkload) (client.DiscoveredWorkload, client.DiscoveredPort) {
	for _, workload := range workloads {
		if workload.Node != call.Destination.Node || workload.Service != call.Destination.Service {
			continue
		}

		for _, port := range workload.Ports {
			if port.Port == call.To.Port() && !port.UDP {
				return workload, port
			}
		}
	}

	return client.DiscoveredWorkload{}, client.DiscoveredPort{}
}

// Caller describes the source of a call, such as "web (web.service on vm-a)".
func Caller(call client.DirectCall) string {
	switch {
	case !call.Source.Service.IsZero():
		return fmt.Sprintf("%s (%s)", call.Source.Service.Short(), Process(call.Source))
	case call.Source.Node != "":
		return Process(call.Source)
	case call.From.IsValid():
		return call.From.String()
	default:
		return "other clients"
	}
}

// Process describes where an operator finds a workload, such as "web.service on vm-a".
func Process(endpoint client.DirectEndpoint) string {
	name := endpoint.Unit

	switch {
	case endpoint.Container != "":
		name = "container " + endpoint.Container
	case name == "" && endpoint.User != "":
		name = "user " + endpoint.User
	}

	return cmp.Or(name, "a process") + " on " + endpoint.Node
}

// Activity describes how recently a caller was active.
func Activity(call client.DirectCall) string {
	if call.Open > 0 {
		return fmt.Sprintf("%d open", call.Open)
	}

	return fmt.Sprintf("last seen %s ago", call.Idle.Std().Round(time.Second))
}

// Gap explains why a host's observations are incomplete.
func Gap(host client.DiscoveryHost) string {
	reasons := map[string]string{
		"silent":   "is not responding",
		"disabled": "has discovery turned off",
		"failed":   "failed to observe connections",
		"overflow": "saw more connections than it can track",
		"conflict": "reports another node's address",
	}

	return "node " + cmp.Or(host.Node, "(hidden)") + " " + cmp.Or(reasons[host.Unknown], "has no report that you can read")
}

// VerdictOf classifies an authorization decision about a connection.
func VerdictOf(access client.Access) Verdict {
	switch {
	case access.Reason == string(intentions.ReasonObserved):
		return Observed
	case access.Allowed:
		return Allowed
	case access.Reason == string(intentions.ReasonNoIntention):
		return NoIntention
	case access.Reason == client.ReasonDepends:
		return PerRequest
	default:
		return Denied
	}
}

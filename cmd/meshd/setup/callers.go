//go:build linux

package setup

import (
	"context"
	"fmt"
	"net/http"
	"net/netip"
	"slices"

	"github.com/meshd/meshd/agent/localapi"
	"github.com/meshd/meshd/agent/procnet"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/abbrev"
	"github.com/meshd/meshd/internal/observation"
)

// maxNamedCallers limits the addresses in a warning, because a public port can have thousands of clients.
const maxNamedCallers = 10

// warnOfCallers warns before a port is registered on a node that lists its addresses. From then on, captured callers on other
// hosts reach the port through the mesh, which denies them by default. This host can't tell which of them are captured.
func (m Machine) warnOfCallers(ctx context.Context, p *Plan, f serviceFile, s Service) {
	if s.Port == f.service.Port || s.Protocol == catalog.ProtocolUDP {
		return
	}

	status, err := m.agentStatus(ctx, f.config)
	if err != nil || status.NodeRecord == nil || len(status.NodeRecord.Addresses) == 0 || servesPort(status, s.Port) {
		return
	}

	var report observation.Report
	_ = m.callAgent(ctx, f.config, http.MethodGet, "/v1/discovery", &report) // without a report, the port counts as unobserved

	callers := directCallers(report, status.NodeRecord.IPs(), s.Port)

	var subject string

	switch {
	case len(callers) > 0:
		subject = "has live callers at " + abbrev.List(callers, maxNamedCallers)
	case (!report.Discovering || report.Incomplete()) && isListening(status.NodeRecord.IPs(), s.Port):
		subject = "is in use, and its short connections are not observed"
	default:
		return
	}

	p.warnings = append(p.warnings, fmt.Sprintf("Warning: port %d %s. Node %s lists its addresses, "+
		"so any captured caller will be denied unless an intention allows it to call %s.", s.Port, subject, status.Node, s.Name.Short()))
}

// servesPort reports whether another instance has the port, whose captured callers then already use the mesh.
func servesPort(status localapi.Status, port uint16) bool {
	return slices.ContainsFunc(status.Instances, func(instance localapi.Instance) bool {
		return slices.ContainsFunc(instance.Ports, func(p catalog.DefinitionPort) bool { return p.Port == port })
	})
}

func isListening(listed []netip.Addr, port uint16) bool {
	sockets, _ := procnet.Scan() // the warning is advisory

	return slices.ContainsFunc(sockets, func(socket procnet.Socket) bool {
		return slices.ContainsFunc(listed, func(ip netip.Addr) bool { return socket.Covers(netip.AddrPortFrom(ip, port)) })
	})
}

// directCallers returns the addresses that connect to a port on the listed addresses, sorted.
func directCallers(report observation.Report, listed []netip.Addr, port uint16) []string {
	var callers []string

	add := func(from netip.Addr, to netip.AddrPort) {
		if from.IsValid() && to.Port() == port && slices.Contains(listed, to.Addr()) {
			callers = append(callers, from.String())
		}
	}

	for _, inbound := range report.Inbound {
		if inbound.Outcome.MayWork() {
			add(inbound.Source, inbound.Destination)
		}
	}

	connections, _ := procnet.Connections() // the warning is advisory
	for _, connection := range connections {
		add(connection.Remote.Addr(), connection.Local)
	}

	slices.Sort(callers)

	return slices.Compact(callers)
}

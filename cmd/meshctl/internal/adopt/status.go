package adopt

import (
	"io"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/diagnosis"
	"github.com/meshd/meshd/server/directcall"
)

// status is the output of the command without arguments.
type status struct {
	Services []serviceStatus        `json:"services"`
	Hosts    []client.DiscoveryHost `json:"hosts"`
	Coverage client.Coverage        `json:"coverage"`
	Next     string                 `json:"next,omitempty"`
}

type serviceStatus struct {
	Service catalog.Name  `json:"service"`
	Stage   catalog.Stage `json:"stage"`
}

func (r *runner) showStatus() error {
	result := status{Services: []serviceStatus{}, Hosts: r.mesh.Hosts, Coverage: r.mesh.Coverage}
	table := cli.Table{Columns: []string{"SERVICE", "STAGE", "NODES", "PORTS", "DIRECT CALLERS"}}

	for _, service := range filter(r.mesh.services(), r.selects) {
		result.Services = append(result.Services, serviceStatus{Service: service, Stage: r.mesh.stage(service)})
		table.Add(service.Short(), statusRow(r.mesh, service)...)
	}

	switch {
	case !r.app.Human():
		r.out.out = io.Discard
		result.Next = r.showNext()

		return r.app.Show(table, result)
	case len(table.Rows) == 0:
		r.out.line("Nothing to adopt: no host with discovery turned on reports an application.")
	default:
		if err := r.app.Show(table, result); err != nil {
			return err
		}
	}

	r.out.line("\nCoverage: %s", coverage(r.mesh))

	var gaps []string
	for _, host := range r.mesh.Hosts {
		if host.Unknown != "" {
			gaps = append(gaps, directcall.Gap(host))
		}
	}
	if len(gaps) > 0 {
		r.out.warn("Unknown: %s", summarize(gaps))
	}

	r.showNext()

	return nil
}

// coverage describes how much of the traffic is protected, and what that figure covers.
func coverage(m *mesh) string {
	line := diagnosis.CoverageLine(m.Discovery)
	if m.Coverage.Protected == 0 {
		return line
	}

	return line + ". This counts where calls go, not whether they succeed."
}

func statusRow(m *mesh, service catalog.Name) []string {
	nodes := m.nodesOf(service)

	var ports, callers []string

	for _, workload := range m.workloadsOf(service) {
		ports = append(ports, portNumbers(workload.Ports)...)
		if workload.Proposed {
			nodes = append(nodes, workload.Node+" (proposed)")
		}
	}

	for _, call := range m.Calls {
		_, port := directcall.DestinationOf(call, m.Workloads)
		direct := call.Open > 0 || !call.Routed && !port.Closed

		switch {
		case call.Destination.Service != service || !direct:
		case call.Source.Service.IsZero():
			callers = append(callers, directcall.Caller(call))
		default:
			callers = append(callers, call.Source.Service.Short())
		}
	}

	if len(ports) == 0 && m.stage(service) == "" {
		return []string{service.Short(), "client only", summarize(nodes), "", ""}
	}

	for _, node := range m.nodesOf(service) {
		if m.host(node).Unknown != "" {
			callers = append(callers, "unknown")
		}
	}

	return []string{service.Short(), stageName(m.stage(service)), summarize(nodes), strings.Join(sortedSet(ports), ", "), summarize(callers)}
}

package discovery

import (
	"cmp"
	"net/netip"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/observation"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

// maxPerPort limits the listeners and the workloads that share one port number, so that lookups stay cheap.
const maxPerPort = 64

// A host is a node's report, limited to the services that the node may run and indexed for lookups.
type host struct {
	name        string
	spec        catalog.Node
	meshAddress netip.AddrPort
	report      observation.Report
	unknown     string

	workloads []client.DiscoveredWorkload
	// services holds the node's services, and whether their calls are captured.
	services  map[catalog.Name]bool
	proposals map[observation.Owner]catalog.Name
	listeners map[uint16][]observation.Listener
	targets   map[uint16][]target
}

// A target is the workload and the named port that a connection reaches.
type target struct {
	endpoint client.DirectEndpoint
	port     string
	stage    catalog.Stage
	closed   bool
}

// newHost reports false for a node that has left or has never joined.
func newHost(input Input, name string, spec catalog.Node) (*host, bool) {
	status, _ := state.NodeStatuses.Get(input.State, name)
	lease, leased := state.Leases.Get(input.State, name)
	response, asked := input.Responses[name]

	switch {
	case asked:
	case !leased && status.Value.ShutDown.IsZero():
		return nil, false
	case input.Query.OptedIn && leased && !lease.Value.Lost:
		response.Unknown = Disabled
	default:
		response.Unknown = Silent
	}

	if response.Unknown == Overflow && response.Report.OnlySummarized {
		response.Unknown = "" // until reviewSummaries finds that they may hide a caller
	}

	h := &host{
		name: name, spec: spec, report: response.Report, unknown: response.Unknown,
		services: map[catalog.Name]bool{}, proposals: map[observation.Owner]catalog.Name{},
		listeners: map[uint16][]observation.Listener{}, targets: map[uint16][]target{},
	}
	h.meshAddress, _ = netip.ParseAddrPort(status.Value.Address) // zero until the agent reports one

	h.addReportedInstances(input.State)
	h.addRegisteredInstances(input.State)
	h.addProposals()
	h.addListeners()
	h.indexTargets()

	return h, true
}

func (h *host) markUnknown(reason string) {
	h.unknown = cmp.Or(h.unknown, reason)
}

func (h *host) addReportedInstances(s *state.Snapshot) {
	owners := map[catalog.Name]observation.Owner{}
	for _, outbound := range h.report.Outbound {
		owners[outbound.Service] = outbound.Owner
	}
	for _, listener := range h.report.Listeners {
		owners[listener.Service] = listener.Owner
	}

	for _, instance := range h.report.Instances {
		if !h.spec.MayRun(instance.Service) && !s.Runs(h.name, instance.Service) {
			continue
		}
		h.services[instance.Service] = h.services[instance.Service] || instance.Captured

		workload := client.DiscoveredWorkload{
			DirectEndpoint: h.describe(owners[instance.Service]),
			Instance:       instance.ID, Adoptable: instance.Adoptable, Stage: instance.Stage,
		}
		workload.Service = instance.Service
		workload.Captured = instance.Captured
		for _, user := range instance.Users {
			// A host must not get an operator to allow a service that it isn't allowed to run.
			if user.Service.IsZero() || h.spec.MayRun(user.Service) {
				workload.Users = append(workload.Users, client.UnitUser(user))
			}
		}

		declared, _ := state.Services.Get(s, instance.Service)
		for _, port := range instance.Ports {
			declaredPort, _ := declared.Value.Port(port.Name)
			workload.Ports = append(workload.Ports, client.DiscoveredPort{
				Name: port.Name, Port: port.Port, UDP: declaredPort.Protocol == catalog.ProtocolUDP,
				Closed: port.Closed, Excluded: port.Excluded, NoCallerAddress: port.NoCallerAddress,
				Dialed: (*client.DialedSupport)(port.Dialed), Localhost: port.Localhost,
			})
		}
		h.workloads = append(h.workloads, workload)
	}
}

// addRegisteredInstances adds the instances that the report lacks, so that a silent host's services are still listed.
func (h *host) addRegisteredInstances(s *state.Snapshot) {
	reported := map[catalog.InstanceKey]bool{}
	for _, workload := range h.workloads {
		reported[catalog.InstanceKey{Service: workload.Service, Node: h.name, ID: workload.Instance}] = true
	}

	for key, instance := range s.InstancesOn(h.name) {
		if reported[key] || instance.Value.External != "" {
			continue
		}
		if _, ok := h.services[key.Service]; !ok {
			h.services[key.Service] = false
		}

		workload := client.DiscoveredWorkload{DirectEndpoint: client.DirectEndpoint{Service: key.Service, Node: h.name}, Instance: key.ID}
		declared, _ := state.Services.Get(s, key.Service)
		for _, port := range instance.Value.Ports {
			if port.Alias {
				continue
			}

			declaredPort, _ := declared.Value.Port(port.Name)
			udp := cmp.Or(port.Protocol, declaredPort.Protocol) == catalog.ProtocolUDP
			workload.Ports = append(workload.Ports, client.DiscoveredPort{Name: port.Name, Port: port.Port, UDP: udp})
		}
		h.workloads = append(h.workloads, workload)
	}
}

func (h *host) addProposals() {
	for _, proposal := range h.report.Proposals {
		workload := client.DiscoveredWorkload{DirectEndpoint: h.describe(proposal.Owner)}
		workload.Service = catalog.Name{Namespace: catalog.DefaultNamespace, Name: proposal.Name}
		workload.Proposed = true
		for _, port := range proposal.Ports {
			workload.Ports = append(workload.Ports, client.DiscoveredPort{Port: port, Localhost: localhostOf(proposal, port)})
		}

		h.workloads = append(h.workloads, workload)
		h.proposals[proposalKey(proposal.Owner)] = workload.Service
	}

	delete(h.proposals, observation.Owner{})
}

// proposalKey returns the most specific part of an owner. A unit's processes can run as several users.
func proposalKey(owner observation.Owner) observation.Owner {
	switch {
	case owner.Container != "":
		return observation.Owner{Container: owner.Container}
	case owner.Unit != "":
		return observation.Owner{Unit: owner.Unit}
	default:
		return observation.Owner{User: owner.User}
	}
}

// addListeners indexes the TCP listeners, and adds the UDP listeners to their workloads as unobserved ports.
func (h *host) addListeners() {
	byService := map[catalog.Name]*client.DiscoveredWorkload{}
	for i := range h.workloads {
		byService[h.workloads[i].Service] = &h.workloads[i]
	}

	for _, listener := range h.report.Listeners {
		number := listener.Address.Port()
		if !listener.UDP {
			h.listeners[number] = appendBounded(h, h.listeners[number], listener)
			continue
		}

		workload := byService[h.identify(listener.Owner).Service]
		if workload == nil || !workload.Proposed || listener.Address.Addr().IsLoopback() {
			continue
		}
		if !slices.ContainsFunc(workload.Ports, func(p client.DiscoveredPort) bool { return p.UDP && p.Port == number }) {
			workload.Ports = append(workload.Ports, client.DiscoveredPort{Port: number, UDP: true})
		}
	}
}

// indexTargets indexes the workloads' TCP ports, and drops the ports beyond the host's limit.
func (h *host) indexTargets() {
	remaining := maxEntries
	for i := range h.workloads {
		workload := &h.workloads[i]
		if len(workload.Ports) > remaining {
			workload.Ports = workload.Ports[:remaining]
			h.markUnknown(Overflow)
		}
		remaining -= len(workload.Ports)

		for _, port := range workload.Ports {
			if !port.UDP {
				h.targets[port.Port] = appendBounded(h, h.targets[port.Port], target{workload.DirectEndpoint, port.Name, workload.Stage, port.Closed})
			}
		}
	}
}

func appendBounded[T any](h *host, list []T, entry T) []T {
	if len(list) >= maxPerPort {
		h.markUnknown(Overflow)
		return list
	}
	return append(list, entry)
}

// describe returns the endpoint for a socket's owner, without a service.
func (h *host) describe(owner observation.Owner) client.DirectEndpoint {
	return client.DirectEndpoint{Node: h.name, Unit: owner.Unit, User: owner.User, Container: owner.Container}
}

// identify is like describe, but adds the owner's service if the host may run it, or else its proposed name.
func (h *host) identify(owner observation.Owner) client.DirectEndpoint {
	endpoint := h.describe(owner)
	if captured, ok := h.services[owner.Service]; ok {
		endpoint.Service = owner.Service
		endpoint.Captured = captured
		return endpoint
	}

	endpoint.Service = h.proposals[proposalKey(owner)]
	if endpoint.Service.IsZero() && owner.Container == "" {
		endpoint.Service = h.proposals[observation.Owner{User: owner.User}]
	}
	endpoint.Proposed = !endpoint.Service.IsZero()

	return endpoint
}

// targetAt returns what serves an address of the host. It has a service only if the port is a defined or proposed one.
func (h *host) targetAt(address netip.AddrPort) target {
	var listening observation.Owner
	for _, listener := range h.listeners[address.Port()] {
		if listener.Address == address {
			listening = listener.Owner
			break
		}
		if listener.Address.Addr().IsUnspecified() {
			listening = listener.Owner
		}
	}

	targets := h.targets[address.Port()]
	if len(targets) == 0 {
		return target{endpoint: h.describe(listening)}
	}

	service := h.identify(listening).Service
	index := slices.IndexFunc(targets, func(t target) bool { return t.endpoint.Service == service })

	return targets[max(index, 0)]
}

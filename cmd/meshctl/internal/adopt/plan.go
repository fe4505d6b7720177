package adopt

import (
	"context"
	"fmt"
	"net/netip"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/directcall"
)

// The outcomes of a step.
const (
	outcomePlanned    = "planned"
	outcomeRefused    = "refused"
	outcomeStored     = "stored" // but not confirmed by all hosts
	outcomeApplied    = "applied"
	outcomeRolledBack = "rolled_back"
)

// A step is one change to a service's adoption. From equals To if it only adds addresses, intentions or open ports.
type step struct {
	Service  catalog.Name     `json:"service"`
	From     catalog.Stage    `json:"from"`
	To       catalog.Stage    `json:"to"`
	Outcome  string           `json:"outcome"`
	Observed catalog.Duration `json:"observed"`

	// Addresses and Intentions are the additions that need approval.
	Addresses  []catalog.AdoptedAddress `json:"addresses,omitempty"`
	Intentions []intentions.Intention   `json:"intentions,omitempty"`
	// Replaced are the calls that the step disregards, because their cron jobs have become units. That needs approval too.
	Replaced []client.DirectCall `json:"replaced,omitempty"`
	// Notices are like warnings, but are shown even if the step changes nothing.
	Notices []string `json:"notices,omitempty"`
	// RefusedUsers are the service's own users whose tools the step locks out.
	RefusedUsers []refusedUser `json:"refused_users,omitempty"`
	// Regains are the denied callers that a step back lets in.
	Regains []regainedAccess `json:"regains,omitempty"`
	// PreserveDialedAddress is set if the step turns that setting on.
	PreserveDialedAddress bool `json:"preserve_dialed_address,omitzero"`
	// Floating and NotFloating are the IP addresses that the step adds to floating_ips, and removes from it.
	Floating    []netip.Addr `json:"floating,omitempty"`
	NotFloating []netip.Addr `json:"not_floating,omitempty"`
	// Breaks and Unknown block the step.
	Breaks   []brokenCall    `json:"breaks,omitempty"`
	Unknown  []string        `json:"unknown,omitempty"`
	Warnings []string        `json:"warnings,omitempty"`
	Watched  []callerTraffic `json:"watched,omitempty"`
	// Paths are the results of the test that precedes the step. PathsTruncated is set if there were too many to test them all.
	Paths          []testedPath `json:"paths,omitempty"`
	PathsTruncated bool         `json:"paths_truncated,omitzero"`
	// Verdict is bad if a path in use or a watched caller failed, and good only if the watch saw every caller's calls succeed.
	Verdict flow.Assessment `json:"verdict"`

	before stored[catalog.Adoption]
	after  catalog.Adoption
	calls  []plannedCall
}

// brokenCall is a live call that a step would cut off.
type brokenCall struct {
	client.DirectCall
	Reason string `json:"reason"`

	path directcall.Path
}

// plannedCall is an observed call with its paths before and after a step.
type plannedCall struct {
	client.DirectCall
	before, after directcall.Path
}

func (s *step) backward() bool { return !s.To.AtLeast(s.From) }

// tightens reports whether the step redirects or refuses more than before. Reopening a port doesn't.
func (s *step) tightens() bool {
	return !s.From.AtLeast(s.To) || len(s.Addresses)+len(s.Intentions) > 0 || s.changesDialed()
}

func (s *step) closing() bool { return s.To == catalog.StageClosed && s.From != s.To }

func (s *step) changesAdoption() bool {
	return s.From != s.To || len(s.Addresses) > 0 || s.changesDialed() || s.changesFloating() ||
		len(s.after.OpenPorts) != len(s.before.value.OpenPorts)
}

func (s *step) allows(caller catalog.Name) bool {
	return slices.ContainsFunc(s.Intentions, func(i intentions.Intention) bool { return i.Source == caller.Short() })
}

func (s *step) warnf(format string, args ...any) {
	s.Warnings = sortedSet(append(s.Warnings, fmt.Sprintf(format, args...)))
}

// plan works out the step that takes a service to a stage. It changes nothing.
func (r *runner) plan(ctx context.Context, service catalog.Name, to catalog.Stage) (*step, error) {
	before := r.mesh.adoptions[service]
	s := &step{Service: service, From: before.value.Stage, To: to, Outcome: outcomePlanned, Verdict: flow.NoEvidence, before: before, after: before.value}

	s.after.Name, s.after.Stage = service.Name, to
	if service.Namespace != catalog.DefaultNamespace {
		s.after.Namespace = service.Namespace
	}

	if r.onlyFloating() {
		s.reviewHosts(r.mesh)
		s.reviewShared(r.mesh)

		return s, r.planFloating(s)
	}

	for _, port := range r.openPorts[service] {
		if to == catalog.StageClosed && !slices.Contains(s.after.OpenPorts, port) {
			s.after.OpenPorts = append(slices.Clip(s.after.OpenPorts), port)
		}
	}

	r.proposeDialed(s)

	if !s.backward() && !to.AtLeast(catalog.StageRouted) {
		return s, nil
	}

	// Closing adds nothing: callers have to be in the mesh before their port closes.
	propose := !s.backward() && !s.closing()
	if propose {
		s.proposeAddresses(r.mesh)

		if err := r.planFloating(s); err != nil {
			return nil, err
		}
	}
	if err := r.planCalls(ctx, s, propose); err != nil {
		return nil, err
	}

	if err := r.planNewcomers(ctx, s); err != nil {
		return nil, err
	}

	if err := r.reviewTools(ctx, s); err != nil {
		return nil, err
	}

	s.reviewEvidence(r.mesh)
	s.reviewHosts(r.mesh)
	s.reviewPorts(r.mesh)
	s.reviewConnectModes(r.mesh)
	s.reviewFloating(r.mesh)
	s.reviewShared(r.mesh)

	startsRouting := s.From == catalog.StageSeen && len(s.after.Addresses) > 0
	if propose && (startsRouting || len(s.Addresses) > 0) {
		s.warnf("The host firewall's per-source rules for these ports don't apply to mesh calls: intentions decide instead")
		s.warnf("Connecting takes one round trip if the proxies have an idle link, and three otherwise: " +
			"check short connect timeouts")
	}

	return s, nil
}

// proposeAddresses adds the addresses of the accepted instances.
func (s *step) proposeAddresses(m *mesh) {
	for _, workload := range m.workloadsOf(s.Service) {
		for _, port := range workload.Ports {
			if !workload.Adoptable || port.UDP || port.Excluded != "" {
				continue
			}

			for _, address := range port.Addresses {
				s.proposeAddress(m, workload, port, address)
			}
		}
	}
}

func (s *step) proposeAddress(m *mesh, workload client.DiscoveredWorkload, port client.DiscoveredPort, address netip.AddrPort) {
	if !address.Addr().IsGlobalUnicast() {
		return
	}

	listed, isListed := directcall.FindAddress(s.after, address)
	if isListed && (listed.Node == workload.Node || !s.isOrphaned(m, listed)) {
		return
	}

	// A host could claim the address of one that is down.
	others := filter(addressOwners(m, address.Addr()), func(node string) bool { return node != workload.Node })
	if len(others) > 0 {
		s.warnf("Skipped %s on %s: the address is also used by %s", address, workload.Node, summarize(others))
		return
	}

	entry := s.addressOf(workload, port.Name, address.String())
	if isListed {
		s.replaceAddress(m, listed, entry, address.Addr())
		return
	}

	entry = s.onRecordedNode(m, entry, address.Addr())
	s.Addresses = append(s.Addresses, entry)
	s.after.Addresses = append(slices.Clip(s.after.Addresses), entry)
}

// addressOwners returns the nodes that list an IP address, or receive mesh traffic on it.
func addressOwners(m *mesh, ip netip.Addr) (nodes []string) {
	for name, node := range m.nodes {
		if slices.Contains(node.value.IPs(), ip) {
			nodes = append(nodes, name)
		}
	}

	for _, instances := range m.instances {
		for _, instance := range instances {
			address, err := netip.ParseAddrPort(instance.value.MeshAddress)
			if err == nil && address.Addr() == ip {
				nodes = append(nodes, instance.value.Node)
			}
		}
	}

	return nodes
}

// planCalls predicts the path of each observed call, and proposes the missing intentions.
func (r *runner) planCalls(ctx context.Context, s *step, propose bool) error {
	for _, call := range r.mesh.callsTo(s.Service) {
		verdict, err := r.verdict(ctx, call.Source.Service, s.Service, call.Port)
		if s.backward() && client.CodeOf(err) == client.CodePermission {
			continue
		}
		if err != nil {
			return err
		}

		settings := directcall.Settings{Adoption: s.before.value, Node: r.mesh.nodes[call.Destination.Node].value, Verdict: verdict}
		before := directcall.PathOf(call, r.mesh.Workloads, settings)

		// A caller that is already denied or refused must not gain access just by trying.
		live := before.Works() || call.Open > 0 && before != directcall.Refused
		if propose && live && unmatched(verdict) {
			if err := r.proposeIntention(ctx, s, call); err != nil {
				return err
			}
		}

		settings.Adoption = s.after
		if s.allows(call.Source.Service) {
			settings.Verdict = directcall.Allowed
		}

		after := directcall.PathOf(call, r.mesh.Workloads, settings)
		s.calls = append(s.calls, plannedCall{DirectCall: call, before: before, after: after})

		breaks := !after.Works() && (before.Works() || s.cutsOpenConnections(r.mesh, call))
		unidentified := call.Source.Service.IsZero() && call.Source.Node != "" && r.mesh.host(call.Source.Node).Unknown != ""

		switch {
		case breaks && unidentified: // only its own host knows whether it is captured
			s.Unknown = append(s.Unknown, fmt.Sprintf("%s may break: it has connected directly to %s", directcall.Caller(call), call.To))
		case breaks && call.ReplacedBy != "":
			s.Replaced = append(s.Replaced, call)
		case breaks:
			s.Breaks = append(s.Breaks, brokenCall{DirectCall: call, Reason: after.Reason(), path: after})
		case after == directcall.Filtered && before == directcall.Direct:
			s.Unknown = append(s.Unknown, fmt.Sprintf("%s may break: %s", directcall.Caller(call), after.Reason()))
		}
	}

	return nil
}

// cutsOpenConnections reports whether the step closes a port to which the caller still has direct connections.
func (s *step) cutsOpenConnections(m *mesh, call client.DirectCall) bool {
	workload, port := directcall.DestinationOf(call, m.Workloads)

	return s.closing() && call.Open > 0 && directcall.Closes(s.after, workload, port) && !directcall.Exempt(call)
}

func (r *runner) proposeIntention(ctx context.Context, s *step, call client.DirectCall) error {
	source := call.Source
	unapproved := source.Proposed && !listsByName(r.mesh.nodes[source.Node].value, source.Service)
	_, capturable := directcall.FindAddress(s.after, call.To)
	capturable = capturable || s.closingCaptures(r.mesh, call)
	if source.Service.IsZero() || unapproved || !capturable || s.allows(source.Service) {
		return nil
	}

	intention := intentions.Intention{
		Source:      source.Service.Short(),
		Destination: s.Service.Short(),
		Action:      intentions.Allow,
		Reason:      "approved during adoption",
	}

	key, err := intention.Key()
	if err != nil {
		return err
	}

	_, err = r.api.Get(ctx, client.IntentionRef(key))

	switch {
	case err == nil:
		s.warnf("Intention %s is in observe mode, and stays that way", key)
	case client.CodeOf(err) == client.CodeNotFound:
		s.Intentions = append(s.Intentions, intention)
	default:
		return err
	}

	return nil
}

func unmatched(verdict directcall.Verdict) bool {
	return verdict == directcall.NoIntention || verdict == directcall.Observed
}

// verdict asks the servers, which also see the wildcard intentions that the token can't read.
func (r *runner) verdict(ctx context.Context, source, destination catalog.Name, port string) (directcall.Verdict, error) {
	if source.IsZero() {
		return directcall.NoIntention, nil
	}

	planned := slices.ContainsFunc(r.report.Steps, func(s *step) bool { return s.Service == destination && s.allows(source) })
	if r.app.DryRun && planned {
		return directcall.Allowed, nil
	}

	access, err := r.api.Check(ctx, client.AccessRequest{Source: source.String(), Destination: destination.String(), Port: port})

	return directcall.VerdictOf(access), err
}

// reviewHosts records how long the relevant hosts have observed, and which of them have gaps. The service's own hosts see every
// caller, so another host matters only if it is, or could be, one of those callers.
func (s *step) reviewHosts(m *mesh) {
	nodes := m.nodesOf(s.Service)
	unidentified := false

	for _, address := range s.Addresses {
		nodes = append(nodes, address.Node)
	}

	for _, call := range s.calls {
		if call.Source.Node == "" {
			unidentified = true
		} else {
			nodes = append(nodes, call.Source.Node)
		}
	}

	// These hosts didn't report their addresses.
	hosts := filter(m.Hosts, func(host client.DiscoveryHost) bool {
		return unidentified && isSilent(host) && !slices.Contains(nodes, host.Node)
	})
	for _, node := range sortedSet(nodes) {
		hosts = append(hosts, m.host(node))
	}

	for _, host := range hosts {
		if host.Unknown != "" && s.tightens() {
			s.Unknown = append(s.Unknown, directcall.Gap(host))
		}
	}

	s.Observed = shortestObservation(hosts)
}

func shortestObservation(hosts []client.DiscoveryHost) catalog.Duration {
	var shortest catalog.Duration

	for _, host := range hosts {
		if host.Observed > 0 && (shortest == 0 || host.Observed < shortest) {
			shortest = host.Observed
		}
	}

	return catalog.Duration(shortest.Std().Round(time.Second))
}

// reviewPorts records the instances and ports on which the step doesn't have its usual effect.
func (s *step) reviewPorts(m *mesh) {
	for _, workload := range m.workloadsOf(s.Service) {
		if s.closesOnAccept(m, workload) {
			s.warnf("The instance on %s joins the closed stage when root accepts it", workload.Node)
			continue
		}

		if !workload.Adoptable {
			if !s.backward() {
				s.warnf("The instance on %s is unaffected: root has not accepted it", workload.Node)
			}

			continue
		}

		for _, port := range workload.Ports {
			where := fmt.Sprintf("%d on %s", port.Port, workload.Node)

			switch {
			case s.backward():
				if s.To == catalog.StageSeen && port.Closed && workload.Stage != catalog.StageClosed {
					s.warnf("Port %s stays closed to direct callers: its service file protects it", where)
				}
			case port.Excluded != "":
				s.warnf("Port %s is unaffected: %s", where, port.Excluded)
			case port.UDP && s.closing() && directcall.Closes(s.after, workload, port):
				s.Unknown = append(s.Unknown, "callers of UDP port "+where+" are not observed")
			case s.To == catalog.StageClosed && slices.Contains(s.after.OpenPorts, port.Name):
				s.warnf("Port %s stays open to direct connections", where)
				fallthrough
			default:
				s.reviewDialed(m, workload.Node, port, where)
			}
		}
	}
}

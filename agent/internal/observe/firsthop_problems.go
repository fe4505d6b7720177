package observe

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/shell"
)

// maxBlockedProblems leaves room for a host's other problems. One firewall rule usually fixes all of them.
const maxBlockedProblems = 5

// problems returns a problem for each blocked workload, with errors first.
func (f *firstHops) problems(h *host) []catalog.Problem {
	owners := newOwners(h)

	var all []catalog.Problem
	for _, b := range f.blocked {
		all = append(all, b.problem(h, owners))
	}

	slices.SortFunc(all, func(a, b catalog.Problem) int {
		return cmp.Or(cmp.Compare(a.Severity, b.Severity), cmp.Compare(a.Text, b.Text))
	})
	all = slices.Compact(all)

	return all[:min(len(all), maxBlockedProblems)]
}

func (b blockage) problem(h *host, owners owners) catalog.Problem {
	owner := owners.of(b.hop.caller)
	caller := cmp.Or(owner.Container, owner.Unit, "user "+owner.User)

	problem := catalog.Problem{
		Code:     catalog.ProblemCapture,
		Kind:     "first-hop-blocked",
		Subject:  caller + " " + b.hop.proxy.String(),
		Severity: catalog.SeverityError,
	}
	if !owner.Service.IsZero() {
		problem.Service = owner.Service.String()
	}

	summary := caller + " cannot reach its proxy"
	if !h.stillCaptures(b.capturedSYN) {
		problem.Severity = catalog.SeverityWarning
		summary = caller + " could not reach its proxy when it last used the mesh"
	}

	problem.Text = summary + ": " + b.explain(h.CapturePorts)

	return problem
}

// explain returns where the SYN was dropped, and the rule that lets it pass.
func (b blockage) explain(ports capture.PortRange) string {
	proxy, unit := b.hop.proxy, b.hop.caller.Unit

	family := "ip"
	if proxy.Is6() {
		family = "ip6"
	}

	switch {
	case b.lastSeen == hookTranslated:
		return fmt.Sprintf("the host's firewall blocks output to %[1]s → with ufw, run "+
			"'ufw prepend allow out to %[1]s port %[2]d:%[3]d proto tcp'; with nftables, start the output chain with "+
			"'%[4]s daddr %[1]s tcp dport %[2]d-%[3]d accept'", proxy, ports.First, ports.Last, family)
	case b.lastSeen == hookLooped:
		return "the host's firewall blocks input on lo → start its prerouting and input chains with 'iif lo accept'"
	case unit == "" || unit == sessionUnit:
		return fmt.Sprintf("a cgroup's IP filter or a raw firewall rule drops its packets → allow %s there", proxy)
	default:
		return "the unit's IP filter or a raw firewall rule drops its packets → " +
			shell.Command("systemctl set-property %s IPAddressAllow=%s", unit, proxy.String())
	}
}

// stillCaptures reports whether another connection like syn would be redirected. After a rollback, it wouldn't.
func (h *host) stillCaptures(syn capturedSYN) bool {
	if len(h.Capture) == 0 {
		return false
	}

	rules, to := h.Capture[0], syn.destination
	for _, caller := range rules.Callers {
		if caller.Port == syn.port {
			return rules.Redirects(caller, to) || h.isVirtual(to.Addr()) || slices.Contains(caller.EgressPorts, to.Port())
		}
	}

	return false
}

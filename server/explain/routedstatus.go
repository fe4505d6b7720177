package explain

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/server/state"
)

// RoutedStatus is the health of a service without instances, judged by where its calls go. It ignores intentions,
// which depend on the caller.
type RoutedStatus struct {
	// Routed is true if a route or a failover sends any calls elsewhere. Otherwise, the other fields are empty.
	Routed bool
	// Problem says which calls fail. It names no other service, because it is the same for every reader.
	Problem string
	// Broken lists the other services that those calls are meant for.
	Broken []catalog.Name
}

// Routed returns the RoutedStatus of a service that has no instances.
func (r *StatusReader) Routed(service catalog.Name) (status RoutedStatus) {
	lookup := func(name catalog.Name) traffic.Specs { return calledSpecs(r.snapshot, name) }
	if own := state.Specs(r.snapshot)(service); own.Route.Name == "" && own.Policy.Name == "" {
		return status
	}

	own := lookup(service)
	for _, port := range own.Service.Ports {
		peers := own.Policy.For(port.Name).PeerFailover
		usable := func(t traffic.Target) bool {
			return r.hasInstances(t) || t.Service == service && peerServes(r.snapshot, peers, t)
		}

		for _, branch := range traffic.Branches(service, port, lookup) {
			others := otherServices(withStandbys(branch, branch.Targets), service)
			redirects := len(branch.Targets) == 0
			leaves := redirects || len(others) > 0 || peers != nil
			status.Routed = status.Routed || leaves

			served := func(t traffic.Target) bool { return usable(t) || slices.ContainsFunc(branch.Standbys[t], usable) }
			broken := slices.DeleteFunc(slices.Clone(branch.Targets), served)
			if len(broken) == 0 || !branch.Strict && len(broken) < len(branch.Targets) {
				continue
			}
			status.Problem = cmp.Or(status.Problem, branchProblem(branch, port.Name, leaves))
			status.Broken = append(status.Broken, otherServices(withStandbys(branch, broken), service)...)
		}
	}

	if !status.Routed {
		return RoutedStatus{}
	}
	return status
}

// hasInstances reports whether a target has usable instances. Many routes can share a target, so the result is cached.
func (r *StatusReader) hasInstances(t traffic.Target) bool {
	usable, known := r.targets[t]
	if !known {
		usable = len(usableInstances(r.snapshot, t)) > 0
		r.targets[t] = usable
	}
	return usable
}

// peerServes reports whether one of the failover peers has usable instances for a target. failover may be nil.
func peerServes(s *state.Snapshot, failover *traffic.PeerFailover, t traffic.Target) bool {
	return failover != nil && slices.ContainsFunc(failover.Peers, func(peer string) bool {
		imported, _ := s.Import(state.ImportKey{Peer: peer, Service: t.Service})
		_, hasPort := imported.Value.Spec.Port(t.Port)
		return hasPort && imported.Value.Count(catalog.TierServing) > 0
	})
}

// withStandbys returns some of a branch's targets, each followed by its standbys.
func withStandbys(branch traffic.Branch, targets []traffic.Target) (all []traffic.Target) {
	for _, t := range targets {
		all = append(all, t)
		all = append(all, branch.Standbys[t]...)
	}
	return all
}

func otherServices(targets []traffic.Target, own catalog.Name) (names []catalog.Name) {
	for _, t := range targets {
		if t.Service != own {
			names = append(names, t.Service)
		}
	}
	return names
}

// branchProblem describes a branch whose calls fail. leaves is true if they are meant for another service or mesh.
func branchProblem(b traffic.Branch, port string, leaves bool) string {
	switch {
	case b.Rule >= 0:
		return fmt.Sprintf("rule %d of its route sends calls on port %s to a target without healthy instances",
			b.Rule+1, port)
	case leaves:
		return "no failover target for port " + port + " has healthy instances"
	default:
		return "calls on port " + port + " fail unless they match a rule of its route"
	}
}

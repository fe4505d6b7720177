package explain

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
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
	// Broken lists the other local services that those calls are meant for.
	Broken []catalog.Name

	// staysLocal is true if any calls are meant for the service's own instances, or for another local service.
	staysLocal bool
}

// Moved reports whether a service needs no instances, because its route sends all calls to peer meshes that can serve them.
func (r *StatusReader) Moved(service catalog.Name) bool {
	if len(r.snapshot.PeerServices(service)) == 0 {
		return false
	}

	status := r.Routed(service)

	return status.Routed && status.Problem == "" && !status.staysLocal
}

// Routed returns the RoutedStatus of a service that has no healthy instances.
func (r *StatusReader) Routed(service catalog.Name) (status RoutedStatus) {
	lookup := func(name catalog.Name) traffic.Specs { return calledSpecs(r.snapshot, name) }
	if own := state.Specs(r.snapshot)(service); own.Route.Name == "" && own.Policy.Name == "" {
		return status
	}

	own := lookup(service)
	for _, port := range own.Service.Ports {
		settings := own.Policy.For(port.Name)

		for _, branch := range traffic.Branches(service, port, lookup) {
			failsOver := settings.PeerFailover != nil && !branch.Strict
			usable := func(t traffic.Target) bool {
				isOwn := t.Ref() == traffic.Ref{Service: service} && t.Port == port.Name
				return r.hasInstances(locateRole(r.snapshot, t)) || failsOver && isOwn && r.peerServes(settings, t)
			}

			targets := withStandbys(branch, branch.Targets)
			elsewhere := func(t traffic.Target) bool { return t.Ref() != traffic.Ref{Service: service} }
			redirects := len(targets) == 0
			leaves := redirects || slices.ContainsFunc(targets, elsewhere) || failsOver || len(own.Policy.RolePeers) > 0
			status.Routed = status.Routed || leaves
			status.staysLocal = status.staysLocal || slices.ContainsFunc(targets, func(t traffic.Target) bool { return t.Peer == "" })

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
		if t.Peer != "" {
			usable = importServes(imported(r.snapshot, t.Ref()), t)
		} else {
			usable = len(usableEndpoints(r.snapshot, t)) > 0
		}
		r.targets[t] = usable
	}
	return usable
}

// peerServes reports whether one of a port's failover peers has usable instances for a local target.
func (r *StatusReader) peerServes(settings traffic.Settings, t traffic.Target) bool {
	if t.Subset == settings.DefaultSubset {
		t.Subset = "" // the peer mesh's default applies
	}

	return slices.ContainsFunc(settings.PeerFailover.Peers, func(peer string) bool {
		t.Peer = peer
		return r.hasInstances(t)
	})
}

// importServes reports whether a peer mesh's service has instances for a target, in the version that its rollout selects.
func importServes(shared peers.Service, t traffic.Target) bool {
	specs := shared.Specs()
	usable := func(subset string) bool { return len(shared.Serving(t.Port, subset)) > 0 }

	return usable(specs.SafeSubset(t.Port, cmp.Or(t.Subset, specs.Policy.For(t.Port).DefaultSubset), usable))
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
		if t.Peer == "" && t.Service != own {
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

package explain

import (
	"slices"

	"github.com/meshd/meshd/catalog/traffic"
)

// A way is a share of a request's traffic, and the target that it ends up at.
type way struct {
	// Share has the choice whose timeouts and retries apply, which is the local one if the calls fail over.
	traffic.Share

	target    traffic.Target
	why       traffic.Reason
	instances []string
}

// ways returns where a rule's outcomes send the request, once rollouts and the failover to peer meshes have applied.
func (r *routing) ways(outcomes []*traffic.Choice, why traffic.Reason) (all []way) {
	// Each of a rule's destinations has its own way, but several can fail over to the same one.
	add := func(w way) {
		if i := slices.IndexFunc(all, func(other way) bool { return other.target == w.target }); i >= 0 && w.target.Peer != "" {
			all[i].Percent += w.Percent
		} else if w.Percent > 0 {
			all = append(all, w)
		}
	}

	for _, share := range r.Shares(outcomes, &r.request, r) {
		home := way{Share: share, target: r.Targets[share.Target], why: why, instances: r.instances[share.Target]}

		remote := r.failover(share.Choice, why)
		for _, other := range share.Action.Split {
			if len(remote) == 0 && !home.usable() { // the destination is empty everywhere
				remote = r.failover(other, why)
			}
		}

		if len(remote) == 0 {
			add(home)
			continue
		}

		stays := r.plan.Settings.PeerFailover.LocalShare(servingInstances(r.question.State, home.target))
		home.Percent *= stays
		add(home)

		for _, w := range remote {
			w.Choice, w.Percent = share.Choice, w.Percent*share.Percent/100*(1-stays)
			add(w)
		}
	}

	return all
}

// failover returns the ways in the first peer mesh that can take over a choice's calls, if there is one.
func (r *routing) failover(choice *traffic.Choice, why traffic.Reason) []way {
	for _, remote := range r.failovers(choice, why) {
		if slices.ContainsFunc(remote, way.usable) {
			return remote
		}
	}

	return nil
}

// failovers returns the ways in each peer mesh that a choice's calls can fail over to, in order of preference.
func (r *routing) failovers(choice *traffic.Choice, why traffic.Reason) (all [][]way) {
	settings, home := r.plan.Settings.PeerFailover, r.Targets[choice.Target]
	if settings == nil || !choice.FailsOverToPeers(why) {
		return nil
	}

	for _, peer := range settings.Peers {
		ref := traffic.Ref{Peer: peer, Service: home.Service}
		plan := sharedPlan(imported(r.question.State, ref), r.plan.Source, home)

		remote := r.question.newRouting(inPeer(r.AtPeer(choice, plan), peer), plan, r.protocol)
		outcomes, _ := remote.Outcomes(&remote.request, remote)
		all = append(all, remote.ways(outcomes, traffic.ByFailover))
	}

	return all
}

func (w way) usable() bool { return len(w.instances) > 0 }

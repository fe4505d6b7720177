package dataplane

import (
	"math/rand/v2"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/balance"
)

// locateRole returns the cluster and subset that have a target's instances. They differ from the given ones if the subset is a
// role whose holder is in a peer mesh.
func (c *compiler) locateRole(cl *proxy.Cluster, subset string) (*proxy.Cluster, string) {
	if cl.Roles == nil {
		return cl, subset
	}

	name, _, _ := strings.Cut(subset, "@") // without the suffix that a rollout adds
	site, remote := cl.Roles.InPeers.Sites[name]

	if far := c.cluster(proxy.PeerClusterName(cl.Name, site.Peer)); remote && far != nil {
		return far, site.Role
	}

	return cl, subset
}

// Reasons that a call fails over to a peer mesh. They are used as metric label values.
const (
	acrossEmpty   traffic.Reason = "peer-no-instance"
	acrossFew     traffic.Reason = "peer-too-few"
	acrossLatency traffic.Reason = "peer-latency"
)

// probeChance is the fraction of calls that stay local while an ejected local instance is waiting to be probed.
const probeChance = .25

// failover is the state shared by a local destination and its failover destinations in peer meshes.
type failover struct {
	*balance.Priority
	settings *traffic.PeerFailover
	home     *destination
	fresh    []*balance.State // states of the non-stale instances in this mesh
	peers    []*peerRoute
}

// peerRoute chooses among a peer mesh's instances for calls that fail over, as that mesh's own callers do.
type peerRoute struct {
	router  *traffic.Router
	choices []*destination // by traffic.Choice.ID
	// offset converts the router's target indexes to the upstream route's.
	offset int
}

// peerHealth is a call's traffic.Health for a peerRoute's router.
type peerHealth struct {
	call   *routeState
	offset int
}

func (h peerHealth) Usable(target int) bool { return h.call.Usable(h.offset + target) }

func (p *peerRoute) decide(w *routeState) *destination {
	choice, _ := p.router.Decide(&w.asked, peerHealth{w, p.offset})
	return p.choices[choice.ID]
}

// priorityKey identifies a Priority across plan changes.
type priorityKey struct {
	cluster, subset string
	bound           catalog.Duration
}

// addFailover adds failover destinations to those in the route's own cluster, as extra targets unknown to the router.
func (c *compiler) addFailover(route *upstreamRoute) {
	for _, home := range route.choices {
		cl := home.cluster
		if len(cl.Failover) == 0 || cl.Traffic.Settings.PeerFailover == nil || cl.Name != route.cluster.Name || home.Choice == home.Action.MirrorTo {
			continue
		}
		f := &failover{settings: cl.Traffic.Settings.PeerFailover, home: home}
		key := priorityKey{cl.Name, home.subset, f.settings.MaxLatency}
		f.Priority = sharedState(c, key, func() *balance.Priority { return &balance.Priority{} })
		home.failover = f
		for _, ep := range cl.Endpoints {
			if ep.Tier == 0 && ep.In(home.subset) {
				f.fresh = append(f.fresh, c.s.clusters[cl.Name].states.State(c.s.stateKey(cl, ep)))
			}
		}
		for _, name := range cl.Failover {
			f.peers = append(f.peers, c.peerRoute(route, f, c.cluster(name)))
		}
	}
}

// peerRoute adds the targets of one of a failover's peer meshes to a route.
func (c *compiler) peerRoute(route *upstreamRoute, f *failover, far *proxy.Cluster) *peerRoute {
	p := &peerRoute{router: route.router.AtPeer(f.home.Choice, far.Traffic), offset: len(route.targets)}
	route.targets = append(route.targets, make([]*balancer, len(p.router.Targets))...)

	if p.router.Draws() {
		route.needs |= withRules
	}

	for _, remote := range p.router.Choices {
		choice := *f.home.Choice
		choice.Target, choice.Drill = p.offset+remote.Target, nil

		d := c.destinationIn(route, &choice, far, p.router.Targets[remote.Target].Subset)
		d.failover = f
		p.choices = append(p.choices, d)
		route.targets[choice.Target] = d.balancer
	}

	return p
}

// failOverToPeer returns the destination in a peer mesh that takes over a choice's call, and the reason. It returns nil if there is none.
func (w *routeState) failOverToPeer(choice *traffic.Choice, why traffic.Reason) (*destination, traffic.Reason) {
	if len(w.route.cluster.Failover) == 0 {
		return nil, ""
	}

	divert := func(c *traffic.Choice) (*destination, traffic.Reason) {
		if f := w.route.choices[c.ID].failover; f != nil && c.FailsOverToPeers(why) {
			return f.divert(w)
		}

		return nil, ""
	}

	if far, reason := divert(choice); far != nil || w.Usable(choice.Target) {
		return far, reason
	}

	// As within a site, the share of a destination that is empty everywhere goes to the rule's other destinations.
	for _, other := range choice.Action.Split {
		if far, reason := divert(other); far != nil {
			return far, reason
		}
	}

	return nil, ""
}

// divert returns the failover destination for a call and the reason, or nil if the call stays local.
func (f *failover) divert(w *routeState) (*destination, traffic.Reason) {
	needed, healthy, due := max(f.settings.MinHealthy, 1), 0, false
	for _, s := range f.fresh {
		if s.Ejected() {
			due = due || !s.Out(w.now)
		} else if healthy++; healthy == needed {
			break
		}
	}
	share, slow := f.Share(w.now, f.settings.LocalShare(healthy))
	if due && healthy < needed {
		share = max(share, probeChance)
	}
	usable, why := w.Usable(f.home.Target), acrossFew
	switch {
	case usable && rand.Float64() < share: //nolint:gosec // not security-sensitive
		return nil, ""
	case !usable || healthy == 0:
		why = acrossEmpty
	case slow:
		why = acrossLatency
	}
	var last *destination // all its instances are ejected, which is better than none
	for _, peer := range f.peers {
		d := peer.decide(w)
		if w.Usable(d.Target) {
			return d, why
		}
		if last == nil && !usable && len(d.endpoints) > 0 && !slices.Contains(w.spent, d.Target) {
			last = d
		}
	}
	return last, why
}

// note records the outcome of an attempt, local or in a peer mesh. f may be nil.
func (f *failover) note(at *destination, o balance.Outcome) {
	switch {
	case f == nil || f.settings.MaxLatency == 0:
	case at != f.home:
		f.StoodIn(o)
	case o.Result == balance.Success || o.Latency > f.settings.MaxLatency.Std(): // a quick failure is no sign of health
		f.Answered(o.Now, o.Latency, f.settings.MaxLatency.Std())
	}
}

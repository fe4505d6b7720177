package explain

import (
	"fmt"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/abbrev"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/peering"
	"github.com/meshd/meshd/server/state"
)

func peerWarnings(tx *state.Tx, k intentions.Key, i intentions.Intention) []string {
	to := catalog.Name{Namespace: k.DestinationNamespace, Name: k.Destination}
	if k.Peer() == "" || to.Name == "*" || state.Exported(tx.Peek(), to, k.Peer()) {
		return nil
	}

	// The importer gives a datacenter a copy of every deny, in case the service is exported later.
	if peer, _ := state.Peers.Get(tx.Peek(), k.Peer()); peer.Value.Datacenter && i.Action == intentions.Deny {
		return nil
	}

	return []string{notExported(to, k.Peer())}
}

func notExported(service catalog.Name, peer string) string {
	return fmt.Sprintf("%s is not exported to %s, so intentions for that peer mesh have no effect: apply a service export", service.Short(), peer)
}

// sourcePeer returns the peer that the source belongs to, or "".
func (q *Question) sourcePeer() string {
	for name, domain := range state.PeerDomains(q.State) {
		if domain == q.Source.TrustDomain {
			return name
		}
	}
	return ""
}

// decideAcross decides the calls that this mesh's intentions don't govern: calls to a peer mesh, and calls from a peer mesh to a service
// that isn't exported to it.
func (q *Question) decideAcross() (a client.Access, decided bool) {
	a = client.Access{Rule: -1, Reason: string(intentions.ReasonNoIntention)}
	if q.Peer != "" {
		source, _ := q.caller()
		if a.Text = peering.Denial(q.State, source, state.ImportKey{Peer: q.Peer, Service: q.Destination}); a.Text == "" {
			a.Allowed, a.Reason, a.Peer = true, string(intentions.ReasonAction), q.Peer
			a.Text = fmt.Sprintf("peer %s may allow %s, but this mesh can't see its rules, ports and expiration; "+
				"run meshctl explain SOURCE DESTINATION in that mesh", q.Peer, q.source())
		}
	} else if peer := q.sourcePeer(); peer != "" && !state.Exported(q.State, q.Destination, peer) {
		a.Text = notExported(q.Destination, peer)
	}
	return a, a.Text != ""
}

// imported returns what a peer mesh shares about a service, or the zero value if it isn't exported.
func imported(s *state.Snapshot, ref traffic.Ref) peers.Service {
	rec, _ := s.Import(state.ImportKey{Peer: ref.Peer, Service: ref.Service})
	return rec.Value
}

// sharedPlan returns the plan with which a source in another mesh selects among the instances of an exported service.
func sharedPlan(shared peers.Service, source catalog.Name, t traffic.Target) traffic.Plan {
	specs := shared.Specs()
	return traffic.NewPlan(source, t.Service, t.Port, func(catalog.Name) traffic.Specs { return specs })
}

// sharedInstances returns the instances of an exported service that callers use for a target.
func sharedInstances(shared peers.Service, t traffic.Target) (names []string) {
	usable := shared.Serving(t.Port, t.Subset)
	anyServing := slices.ContainsFunc(usable, func(i peers.Instance) bool { return i.Tier == catalog.TierServing })

	for _, instance := range usable {
		if id, _, _ := instance.Claim(); instance.Tier == catalog.TierServing || !anyServing {
			names = append(names, catalog.WithPeer(t.Peer, instance.Node)+"/"+id)
		}
	}

	return names
}

// inPeer marks the targets of a new router as being in a peer mesh, and returns it.
func inPeer(router *traffic.Router, peer string) *traffic.Router {
	for i := range router.Targets {
		router.Targets[i].Peer = peer
	}

	return router
}

// sharedRouting returns the routing of a call that names a service in another mesh, whichever side this mesh is on. The caller's proxy
// gets only the export, so the service's route and failover don't apply.
func (q *Question) sharedRouting(shared peers.Service) *routing {
	called := traffic.Target{Service: q.Destination, Port: shared.Specs().PortName(q.Port)}
	plan := sharedPlan(shared, flow.Service(q.Source), called)

	router, err := traffic.Compile(called.Service, called.Port, plan)
	if err != nil {
		return nil
	}

	port, _ := shared.Spec.Port(called.Port)

	return q.newRouting(inPeer(router, q.Peer), plan, port.Protocol)
}

// calledPort returns the local port that is called. A name that has only ever run in peer meshes takes on their protocol.
func (q *Question) calledPort() (catalog.ServicePort, bool) {
	specs := calledSpecs(q.State, q.Destination)
	if specs.Service.Name != "" {
		return specs.Service.Port(q.Port)
	}

	refs := q.State.PeerServices(q.Destination)
	port := catalog.ServicePort{Name: specs.PortName(q.Port), Protocol: catalog.ProtocolAuto}

	for _, ref := range refs {
		if remote, ok := imported(q.State, ref).Spec.Port(port.Name); ok {
			port.Protocol = remote.Protocol
			break
		}
	}

	return port, len(refs) > 0
}

// locateRole returns the target in a peer mesh if t selects a role whose holder is there, and otherwise t.
func locateRole(s *state.Snapshot, t traffic.Target) traffic.Target {
	specs := state.Specs(s)(t.Service)
	if t.Peer != "" || len(specs.PeerClaims) == 0 {
		return t
	}

	if peer, role := specs.RoleSite(t.Port, t.Subset, endpointsOf(s, t.Service)); peer != "" {
		t.Peer, t.Subset = peer, role
	}

	return t
}

// peerObstacle returns why the caller's proxy can't use a target in a peer mesh, whatever its instances, or "".
func (q *Question) peerObstacle(t traffic.Target) string {
	source, _ := q.caller()
	if denial := peering.Denial(q.State, source, state.ImportKey{Peer: t.Peer, Service: t.Service}); denial != "" {
		return denial
	}

	remote, hasPort := imported(q.State, t.Ref()).Spec.Port(t.Port)
	if !hasPort {
		return "it has no such port"
	}

	if local, ok := q.calledPort(); ok && q.Peer == "" {
		here, there := local.Protocol.OrAuto(), remote.Protocol.OrAuto()
		routed := slices.Contains(state.Specs(q.State)(q.Destination).Route.Imports(), t.Ref())

		if t.Service == q.Destination && !routed && here != there || !traffic.Compatible(here, there) {
			return fmt.Sprintf("the port is %s in this mesh but %s in %s", here, there, t.Peer)
		}
	}

	return peering.Status(q.State, t.Peer, q.Now).NoWay
}

// unknown adds a fact about something that this mesh has no way to know.
func (e *explanation) unknown(format string, args ...any) {
	e.Facts = append(e.Facts, client.NoEvidence(fmt.Sprintf(format, args...)))
}

// addStandbyPeers describes the failover peers that get none of the request's traffic now.
func (e *explanation) addStandbyPeers(r *routing, shares []traffic.Share, why traffic.Reason) {
	var listed []traffic.Target
	for _, w := range e.Routing.Ways {
		listed = append(listed, w.Target)
	}

	for _, share := range shares {
		for _, w := range slices.Concat(r.failovers(share.Choice, why)...) {
			switch {
			case slices.Contains(listed, w.target):
			case w.usable():
				e.fact(client.FactOK, "calls can fail over to %s: %s", targetText(w.target), abbrev.List(w.instances, maxNamed))
			default:
				e.addUnusable("no failover to %s", w.target)
			}

			listed = append(listed, w.target)
		}
	}
}

// addPeerVerdict is addVerdict for a request that a peer mesh decides. It leaves what this mesh can't know to addPeerDoubts.
func (e *explanation) addPeerVerdict(access client.Access) {
	e.Access = access

	switch {
	case !access.Allowed:
		e.Verdict = "DENIED by policy"
		e.fact(client.FactFail, "%s", access.Text)
		return
	case e.Works:
		e.Verdict = verdictAllowed
	default:
		e.Verdict = verdictUnserved
	}

	if e.Peer == "" {
		e.fact(client.FactOK, "intentions let %s use the name %s; their ports and HTTP rules don't apply in a peer mesh",
			e.source(), e.Destination.Short())
	}
}

// addPeerDoubts says what only the peer meshes that get the request can know, and makes the verdict conditional on them.
func (e *explanation) addPeerDoubts() {
	var serving []string

	for _, w := range e.Routing.Ways {
		if w.Peer == "" || len(w.Instances) == 0 || slices.Contains(serving, w.Peer) {
			continue
		}

		serving = append(serving, w.Peer)

		if peering.Status(e.State, w.Peer, e.Now).State != peers.Connected {
			e.unknown("peer %s is unreachable, so its instances are the last known ones", w.Peer)
		}

		there := *e.Question
		there.Peer, there.Destination = w.Peer, w.Service
		e.unknown("%s", there.Decide().Text)
	}

	if len(serving) > 0 && e.Verdict == verdictAllowed {
		e.Verdict += ", if peer " + strings.Join(serving, " and ") + " agrees"
	}
}

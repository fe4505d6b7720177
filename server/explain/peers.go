package explain

import (
	"cmp"
	"fmt"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/intentions"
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
			a.Allowed, a.Reason = true, string(intentions.ReasonAction)
			a.Text = fmt.Sprintf("an intention in %s allows %s; run meshctl explain SOURCE DESTINATION in that mesh to check its rules, ports and expiration", q.Peer, q.source())
		}
	} else if peer := q.sourcePeer(); peer != "" && !state.Exported(q.State, q.Destination, peer) {
		a.Text = notExported(q.Destination, peer)
	}
	return a, a.Text != ""
}

// across completes the explanation for a decision by decideAcross.
func (e *explanation) across(a client.Access) client.Explanation {
	if e.Access = a; !a.Allowed {
		e.Verdict = "DENIED by policy"
		e.fact(client.FactFail, "%s", a.Text)
		return e.Explanation
	}
	if e.Verdict = "ALLOWED"; !e.addPeer(e.Peer, "service", client.FactFail) {
		e.Verdict = "ALLOWED, but it cannot be served now"
	}
	e.fact(client.FactOK, "%s", a.Text)
	return e.Explanation
}

// addPeer adds a fact about the destination in a peer mesh, and reports whether that mesh can serve it. bad is the fact's mark if it can't.
func (e *explanation) addPeer(peer, as, bad string) bool {
	source, _ := e.caller()
	key, status := state.ImportKey{Peer: peer, Service: e.Destination}, peering.Status(e.State, peer, e.Now)
	rec, _ := e.State.Import(key)
	healthy, name := rec.Value.Count(catalog.TierServing), as+" "+catalog.WithPeer(peer, e.Destination.Short())
	obstacle := cmp.Or(peering.Denial(e.State, source, key), status.NoWay)
	if _, ok := rec.Value.Spec.Port(e.Port); !ok {
		obstacle = cmp.Or(obstacle, "it has no such port")
	} else if healthy+rec.Value.Count(catalog.TierStale) == 0 {
		obstacle = cmp.Or(obstacle, "no instance is healthy")
	}
	switch {
	case obstacle != "":
		e.fact(bad, "%s: %s", name, obstacle)
	case status.State != peers.Connected:
		e.fact(client.FactWarn, "%s: %d of %d were healthy at the last contact with the peer mesh", name, healthy, len(rec.Value.Instances))
	default:
		e.fact(client.FactOK, "%s: %d of %d healthy", name, healthy, len(rec.Value.Instances))
	}
	return obstacle == ""
}

// addFailover describes the destination's failover peers, and reports whether one of them currently serves all its calls.
func (e *explanation) addFailover() (serves bool) {
	specs := state.Specs(e.State)(e.Destination)
	settings := specs.Policy.For(specs.PortName(e.Port))
	if _, ours := e.caller(); !ours || settings.PeerFailover == nil || !e.mayDescribe(e.Destination) {
		return false
	}
	for _, peer := range settings.PeerFailover.Peers {
		serves = e.addPeer(peer, "failover to", client.FactWarn) || serves
	}
	if !serves || ServiceStatus(e.State, e.Destination).Healthy > 0 || len(settings.Failover)+len(settings.FailoverRules)+len(specs.Route.Rules) > 0 {
		return false
	}
	e.fact(client.FactWarn, "service %s has no healthy local instance, so calls fail over to a peer mesh", e.Destination.Short())
	return true
}

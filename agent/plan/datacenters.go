package plan

import (
	"encoding/json"
	"fmt"
	"maps"
	"reflect"
	"time"

	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy"
)

// Datacenters returns the trust domains of the peer meshes that are declared to be datacenters, by peer.
func Datacenters(s *view.Snapshot) map[string]string {
	domains := map[string]string{}
	for peer, data := range s.Items(view.Peers()) {
		// Of a peers.Route, decode only these fields, so that a problem with another one can't relax authorization.
		var route struct {
			TrustDomain string `json:"trust_domain"`
			Datacenter  bool   `json:"datacenter"`
		}
		if json.Unmarshal(data, &route) == nil && route.Datacenter && route.TrustDomain != "" {
			domains[peer] = route.TrustDomain
		}
	}

	return domains
}

// RemoteCall is a connection from another datacenter that enters this mesh through a bridge, under a local name.
type RemoteCall struct {
	// Peer is the name that intentions use for the caller's datacenter.
	Peer                string
	Source, Destination catalog.Name
	Port                string
}

// AuthorizeRemote applies the intentions for PEER:SOURCE, which the destination's proxy can't do. If the peer is a declared
// datacenter, they must allow the call as they would over the peering. Otherwise they only must not deny it.
func AuthorizeRemote(s *view.Snapshot, trustDomain string, call RemoteCall, now time.Time) error {
	g := newGraph(Inputs{TrustDomain: trustDomain})
	g.view.advance(Inputs{View: s})

	policy := valueOf[proxy.Policy](nodeFor(g, "policy", call.Destination, readPolicy))
	unknown := len(policy.Intentions) == 0 && policy.Facts.IsZero() // also if the servers withhold them
	if unknown || !s.Has(view.Peers()) {
		return fmt.Errorf("the bridge has no intentions for %s", call.Destination.Short())
	}

	domain, declared := Datacenters(s)[call.Peer]
	if !declared {
		policy.Facts, domain = assumeExported(policy.Facts, call.Peer)
	}

	compiled, err := policy.Compile(trustDomain)
	if err != nil {
		return err
	}

	remote := intentions.Request{
		Source:      spiffe.Service(domain, call.Source.Namespace, call.Source.Name),
		Destination: call.Destination, Port: call.Port, Now: now,
	}
	local := remote
	local.Source.TrustDomain = trustDomain

	caller := catalog.WithPeer(call.Peer, call.Source.Short())
	decision := compiled.Decide(remote)

	switch {
	case decision.Allowed, decision.Reason == intentions.ReasonNoIntention && !declared:
		return nil
	case decision.Reason == intentions.ReasonNoIntention:
		return fmt.Errorf("%s is not exported to %s, or no intention allows %s", call.Destination.Short(), call.Peer, caller)
	case decision.Reason != intentions.ReasonNotHTTP || !compiled.MayAllow(remote.Source):
		return fmt.Errorf("the intention %s denies %s", decision.Key, caller)
	case sameConditions(compiled.Explain(remote), compiled.Explain(local)):
		return nil // the destination's proxy applies them to the local name
	default:
		return fmt.Errorf("the bridge cannot enforce the intention %s: its HTTP rules differ from the local caller's", decision.Key)
	}
}

// assumeExported returns facts under which a peer's intentions apply even without a peering or an export, and its trust domain.
func assumeExported(facts intentions.Facts, peer string) (_ intentions.Facts, trustDomain string) {
	trustDomain = facts.Peers[peer].TrustDomain
	if trustDomain == "" {
		trustDomain = peer + catalog.UnpairedSuffix
	}

	all := map[string]intentions.Peer{}
	maps.Copy(all, facts.Peers)
	all[peer] = intentions.Peer{TrustDomain: trustDomain, Exported: true}
	facts.Peers = all

	return facts, trustDomain
}

// sameConditions reports whether the intentions behind two decisions treat every HTTP request alike.
func sameConditions(a, b intentions.Explanation) bool {
	conditions := func(e intentions.Explanation) []any {
		return []any{e.Decision.Reason, e.Intention.Action, e.Intention.Rules, e.Intention.JWT}
	}

	return reflect.DeepEqual(conditions(a), conditions(b))
}

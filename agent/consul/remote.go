package consul

import (
	"encoding/json"
	"fmt"
	"maps"
	"reflect"
	"sync"
	"time"

	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
)

// datacenterDomains returns the trust domains of the peer meshes that are declared to be datacenters, by peer.
func datacenterDomains(s *view.Snapshot) map[string]string {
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

// remoteCall is a connection from another datacenter that enters this mesh through a bridge, under a local name.
type remoteCall struct {
	// Peer is the name that intentions use for the caller's datacenter.
	Peer                string
	Source, Destination catalog.Name
	Port                string
}

// decideRemote applies the intentions for PEER:SOURCE, which the destination's proxy can't do. If the peer is a declared
// datacenter, they must allow the call as they would over the peering. Otherwise they only must not deny it.
func decideRemote(s *view.Snapshot, trustDomain string, call remoteCall, now time.Time) error {
	policy := plan.ServicePolicy(s, trustDomain, call.Destination)
	unknown := len(policy.Intentions) == 0 && policy.Facts.IsZero() // also if the servers withhold them
	if unknown || !s.Has(view.Peers()) {
		return fmt.Errorf("the bridge has no intentions for %s", call.Destination.Short())
	}

	domain, declared := datacenterDomains(s)[call.Peer]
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

// remoteDecisions answers a bridge's questions about other datacenters. Every open connection repeats its question after a
// change, so the results are cached for each snapshot.
type remoteDecisions struct {
	view        *view.View
	trustDomain func() string

	mu       sync.Mutex
	snapshot *view.Snapshot
	since    time.Time
	domains  map[string]string
	results  map[remoteCall]error
}

// refresh drops outdated results. Intentions expire, so none lasts longer than a second. mu is held.
func (d *remoteDecisions) refresh() {
	if now := d.view.Snapshot(); now != d.snapshot || time.Since(d.since) > time.Second {
		d.snapshot, d.since = now, time.Now()
		d.domains, d.results = datacenterDomains(now), map[remoteCall]error{}
	}
}

func (d *remoteDecisions) datacenters() map[string]string {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.refresh()

	return d.domains
}

func (d *remoteDecisions) authorize(peer string, caller, service catalog.Name, port string) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.refresh()

	call := remoteCall{Peer: peer, Source: caller, Destination: service, Port: port}
	if _, done := d.results[call]; !done {
		d.results[call] = decideRemote(d.snapshot, d.trustDomain(), call, time.Now())
	}

	return d.results[call]
}

package consulimport

import (
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/platform/consul"
)

// callSettings matches a file in any format that appears to have intentions or routing entries.
var callSettings = regexp.MustCompile(`(?i)service-?(intentions|router|splitter|resolver|defaults)|proxy-?defaults|consul_intention`)

// decidesCalls reports whether an unknown setting at a canonical path could restrict or reroute calls in Consul.
func decidesCalls(path string) bool {
	if strings.HasPrefix(path, api.ServiceIntentions+".sources.") {
		return false // the intention becomes a deny
	}

	if strings.HasPrefix(path, api.ServiceResolver+".loadbalancer.") {
		return false // it chooses among the same instances
	}

	roots := []string{
		api.ServiceIntentions, api.ServiceRouter, api.ServiceSplitter, api.ServiceResolver, api.ServiceDefaults,
		api.ProxyDefaults, api.MeshConfig, api.ExportedServices, api.TerminatingGateway, "sidecar.proxy",
	}

	return slices.ContainsFunc(roots, func(root string) bool { return strings.HasPrefix(path, root+".") })
}

// dropSource drops an intention's source. The members of a sameness group then fall under other intentions, which is
// unsafe unless this one allowed all of their calls.
func dropSource(source consul.Object, reason string) {
	if source.Has("SamenessGroup", "SourceSamenessGroup") && source.Text("Action") != Allow {
		source.DropUnsafe("", "%s", reason)
		return
	}

	source.Drop("", "%s", reason)
}

// failsClosed reports whether calls must fail because a user hasn't accepted a name. It then notes the effect, and the
// alternative that accepting the name selects.
func (t *translator) failsClosed(name, where, effect, alternative string) bool {
	if slices.Contains(t.accept, name) {
		t.choices = append(t.choices, name)
		return false
	}

	note := Note{Effect: Changed, Where: where, Text: fmt.Sprintf("%s: to %s, repeat the import with --accept %s", effect, alternative, name)}
	if !slices.Contains(t.closed, note) {
		t.closed = append(t.closed, note)
	}

	return true
}

// failRemoteShares returns a split's shares. Those that no route can follow lead to an empty subset, so their calls fail.
// They are removed only if a user has chosen that.
func (t *translator) failRemoteShares(own catalog.Name, shares []share) []share {
	var local []share

	remote := map[string]float64{}

	for _, s := range shares {
		if s.subset != redirectedSubset {
			local = append(local, s)
		} else if s.part > 0 {
			remote[s.service.String()] = s.part
		}
	}

	if len(remote) == 0 || !slices.ContainsFunc(local, func(s share) bool { return s.part > 0 }) {
		return shares
	}

	name := consul.Difference{Kind: "remote-share", Subject: own.Short(), Value: remote}.Name()
	effect := "the share of the calls to " + own.Short() + " that Consul sends to a place without a peer mesh fails"

	if t.failsClosed(name, "service "+own.Short(), effect, "give it to the local destinations") {
		return shares
	}

	return local
}

// denyUnguarded denies the calls to each service whose authorizer isn't imported.
func (t *translator) denyUnguarded() {
	if t.model == nil { // the first pass only collects names
		return
	}

	guarded := slices.DeleteFunc(slices.Clone(t.model.gaps), func(g gap) bool { return g.authorizes == nil })
	slices.SortFunc(guarded, func(a, b gap) int { return strings.Compare(a.Name, b.Name) })

	for _, g := range guarded {
		service, destination := *g.authorizes, "every service"
		if !service.IsZero() {
			destination = service.Short()
		}

		effect := "all calls to " + destination + " are denied, because its authorizer is not imported"
		if t.failsClosed(g.Name, g.Where, effect, "allow them once you have replaced it") {
			t.denyAll(service)
		}
	}
}

// denyAll turns the intentions for a service into denies, and adds those that override wildcard destinations. The zero
// name means every service.
func (t *translator) denyAll(service catalog.Name) {
	const reason = "Consul's authorizer was not imported"

	denied := map[string]bool{} // by source

	for at, r := range t.Resources {
		i, ok := r.Value.(intentions.Intention)
		if !ok || !service.IsZero() && i.Destination != written(service) {
			continue
		}

		denied[i.Source] = true
		t.Resources[at].Value = intentions.Intention{
			Source: i.Source, Destination: i.Destination, Action: intentions.Deny, Reason: reason,
		}
	}

	if service.IsZero() {
		return
	}

	for _, peer := range append([]string{""}, t.federation.peerMeshes(t.federation.peers())...) {
		if source := catalog.WithPeer(peer, "*"); !denied[source] {
			t.emit("intention", service, intentions.Intention{
				Source: source, Destination: written(service), Action: intentions.Deny, Reason: reason,
			})
		}
	}
}

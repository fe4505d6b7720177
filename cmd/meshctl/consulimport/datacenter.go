package consulimport

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
)

// defaultDatacenter is the datacenter of a Consul agent whose configuration names none.
const defaultDatacenter = "dc1"

// A federation is the imported datacenter, and the other datacenters and cluster peers that become its peer meshes.
// All names are Consul's.
type federation struct {
	// local is empty if the input neither names its own datacenter nor refers to any.
	local string
	// datacenters and clusterPeers are sorted.
	datacenters, clusterPeers []string
}

// peers returns the other datacenters, followed by the cluster peers.
func (f federation) peers() []string { return slices.Concat(f.datacenters, f.clusterPeers) }

// fits reports whether a datacenter or cluster peer is among those that the mesh has room for.
func (f federation) fits(name string) bool {
	at := slices.Index(f.peers(), name)
	return at >= 0 && at < catalog.MaxPeers
}

// peerMeshes returns the names of the peer meshes that replace some datacenters or cluster peers.
func (f federation) peerMeshes(names []string) (meshes []string) {
	for _, name := range names {
		if f.fits(name) {
			meshes = append(meshes, peerName(name))
		}
	}

	return meshes
}

// isClusterPeer reports whether a peer mesh replaces a cluster peer.
func (f federation) isClusterPeer(mesh string) bool {
	return slices.Contains(f.peerMeshes(f.clusterPeers), mesh)
}

// peerName returns the peer mesh that replaces another datacenter or a cluster peer.
func peerName(name string) string { return consul.UpstreamPeer(name, "", "") }

// agentDatacenters is what the agents' configuration files say about datacenters. Consul converts names to lowercase.
type agentDatacenters struct {
	own, primary []string
	// hasAgents is set if there is any such file.
	hasAgents, joinsWAN, translatesAddresses bool
}

func (a *agentDatacenters) read(config consul.Object) {
	a.hasAgents = true
	a.own = append(a.own, strings.ToLower(config.Text("datacenter")))

	config = config.Anew() // the remaining settings aren't converted, so they stay in the report
	a.primary = append(a.primary, strings.ToLower(cmp.Or(config.Text("primary_datacenter"), config.Text("acl_datacenter"))))
	a.joinsWAN = a.joinsWAN || config.Has("retry_join_wan", "start_join_wan", "primary_gateways")
	a.translatesAddresses = a.translatesAddresses || config.Has("translate_wan_addrs")
}

// distinct returns the names that aren't empty, sorted and without duplicates.
func distinct(lists ...[]string) []string {
	return without(slices.Compact(slices.Sorted(slices.Values(slices.Concat(lists...)))), "")
}

func without(names []string, unwanted string) []string {
	return slices.DeleteFunc(slices.Clone(names), func(name string) bool { return name == unwanted })
}

// referencedPeers returns the datacenters and cluster peers that upstreams and resolvers refer to.
func (t *translator) referencedPeers() (datacenters, clusterPeers []string) {
	var references []consul.Object

	for _, resolver := range t.entries[api.ServiceResolver] {
		references = append(references, resolverTargets(resolver.Anew())...)
	}

	for _, h := range t.hosts {
		for _, service := range slices.Concat(h.services, h.registered) {
			service = service.Anew()
			nested := service.Object("Connect").Object("SidecarService")
			references = append(references, service.Object("Proxy").Objects("Upstreams")...)
			references = append(references, nested.Object("Proxy").Objects("Upstreams")...)
		}
	}

	for _, o := range references {
		if peer := cmp.Or(o.Text("Peer"), o.Text("DestinationPeer")); peer != "" {
			clusterPeers = append(clusterPeers, peer)
		} else {
			datacenters = append(datacenters, targetDatacenters(o)...)
		}
	}

	return distinct(datacenters), distinct(clusterPeers)
}

// targetDatacenters returns the datacenters that an upstream, a redirect or a failover names, in order.
func targetDatacenters(o consul.Object) (names []string) {
	for _, name := range append(o.Texts("Datacenters"), o.Text("Datacenter")) {
		if name != "" {
			names = append(names, strings.ToLower(name))
		}
	}

	return names
}

// establishFederation determines the imported datacenter and its peers. It fails rather than guess, because a wrong
// local name would send another datacenter's calls to this one.
func (t *translator) establishFederation(in *Input) error {
	referenced, clusterPeers := t.referencedPeers()

	var given []string
	for _, name := range in.OtherDatacenters {
		given = append(given, strings.ToLower(name))
	}

	local, err := t.localDatacenter(in, distinct(referenced, given))
	if err != nil {
		return err
	}

	others := distinct(given, slices.Collect(maps.Keys(in.remote)))
	if !in.isLive && local != "" { // a running Consul knows whether a name is still in use
		others = distinct(others, referenced, t.agents.primary)
	}

	t.federation = federation{
		local: local, datacenters: without(others, local),
		clusterPeers: distinct(clusterPeers, slices.Collect(maps.Keys(t.peerRules)), t.exportedTo()),
	}
	t.remote = in.remote

	return t.federation.checkNames()
}

func (t *translator) localDatacenter(in *Input, referenced []string) (string, error) {
	own := distinct(t.agents.own, []string{strings.ToLower(in.Datacenter)})

	switch {
	case len(own) > 1:
		return "", fmt.Errorf("the input belongs to several datacenters (%s), and each needs its own mesh: "+
			"import one at a time, with only its own hosts in --files", oneLine(strings.Join(own, ", ")))
	case len(own) == 1:
		return own[0], nil
	case len(referenced) == 0:
		return "", nil
	case t.agents.hasAgents && len(in.OtherDatacenters) == 0 && slices.Equal(referenced, []string{defaultDatacenter}):
		t.Notes = append(t.Notes, differenceNote("agents", "datacenter", consul.Difference{
			Kind: "default-datacenter", Subject: defaultDatacenter,
			Text:   "no file sets it, so Consul's default applies, and calls to dc1 stay in this mesh",
			Remedy: "confirm the name with --datacenter",
		}))

		return defaultDatacenter, nil
	default:
		return "", fmt.Errorf("cannot tell whether %s is this datacenter or another, because no file sets datacenter: "+
			"add --datacenter NAME (Consul's default is dc1)", oneLine(referenced[0]))
	}
}

// checkNames rejects names that can't identify one peer mesh each. Peers that shared a name would share their intentions.
func (f federation) checkNames() error {
	var problems []error

	owners := map[string]string{}
	claim := func(kind, name string) {
		mesh, owner := peerName(name), fmt.Sprintf("%s %q", kind, oneLine(name))
		if earlier, taken := owners[mesh]; taken {
			problems = append(problems, fmt.Errorf("%s and %s would both be the mesh %q: rename one of them in the input",
				earlier, owner, mesh))
		}

		owners[mesh] = owner
	}

	for _, name := range distinct(f.datacenters, []string{f.local}) {
		claim("datacenter", name)
	}

	for _, name := range f.clusterPeers {
		claim("cluster peer", name)
	}

	for _, name := range f.peers() {
		if err := catalog.CheckPeer(peerName(name)); err != nil {
			problems = append(problems, fmt.Errorf("%q cannot be the name of a peer mesh: %w", oneLine(name), err))
		}
	}

	return errors.Join(problems...)
}

// reportFederation notes the setting that names the datacenter, and what isn't known or supported about the others.
func (t *translator) reportFederation(in *Input) {
	f := t.federation
	differ := func(where, field string, d consul.Difference) {
		t.Notes = append(t.Notes, differenceNote(where, field, d))
	}

	if f.local != "" {
		t.agentSettings = append(t.agentSettings, Note{
			Effect: Changed, Where: "agent.hcl", Field: "consul_api.datacenter",
			Text: fmt.Sprintf("to keep the datacenter's name, set datacenter = %q in the consul_api block of agent.hcl "+
				"on every host", f.local),
		})
	}

	if t.agents.joinsWAN && len(f.datacenters) == 0 && !in.isLive {
		differ("agents", "retry_join_wan", consul.Difference{
			Kind: "unnamed-datacenters", Subject: "wan",
			Text:   "the servers join other datacenters that the files don't name, so their callers would be denied",
			Remedy: "name each one with --other-datacenter",
		})
	}

	if (t.agents.translatesAddresses || in.translatesAddresses) && len(f.datacenters) > 0 {
		differ("agents", "translate_wan_addrs", consul.Difference{
			Kind: "wan-addresses", Subject: "agents",
			Text:   "lookups across datacenters return local addresses in the mesh, not WAN addresses",
			Remedy: "check that clients can reach those addresses, or give the clients an upstream",
		})
	}

	if extra := slices.DeleteFunc(f.peers(), f.fits); len(extra) > 0 {
		differ("peers", "", consul.Difference{
			Kind: "too-many-peers", Subject: "peers", Value: extra,
			Text:   fmt.Sprintf("a mesh can have at most %d peers, which leaves out %s", catalog.MaxPeers, shortList(extra)),
			Remedy: "check that no calls or lookups cross to them, or put several datacenters in one mesh",
		})
	}

	referenced, _ := t.referencedPeers()

	for _, name := range distinct(f.datacenters, without(referenced, f.local)) {
		if problem := t.remote[name].problem(); in.isLive && problem != "" {
			differ("datacenter "+name, "", consul.Difference{
				Kind: "unread-datacenter", Subject: name,
				Text:   "its callers and addresses are unknown: " + problem,
				Remedy: "run the command again when Consul can reach it, or remove the references to it",
			})
		}
	}
}

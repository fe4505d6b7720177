package plan

import (
	"cmp"
	"encoding/json"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy"
)

// peerBackoff is the default ejection duration when peer meshes are involved. A broken link ejects
// every instance behind it, and traffic must not take minutes to return afterward.
func peerBackoff() traffic.Range { return traffic.Range{Min: time.Second, Max: 3 * time.Second} }

// routeTo returns the route to a peer mesh, or false if there is no such peer mesh.
func (b *builder) routeTo(peer string) (r peers.Route, ok bool) {
	data, _ := b.view.Get(view.Peers(), peer)
	ok = json.Unmarshal(data, &r) == nil && r.TrustDomain != ""
	return r, ok
}

// imported adds the cluster for an upstream in a peer mesh, and returns its name.
func (b *builder) imported(r records, source catalog.Name, u catalog.Upstream) string {
	port := b.specs(r).PortName(u.Port)
	name := proxy.ClusterName(source, u.Ref(), port) + "@" + u.Peer()
	c, done := b.clusters[name]
	if !done {
		c = b.peerCluster(name, r, u.Peer(), u.Ref(), port, traffic.Settings{})
		if c.Traffic.Shift != nil { // a rollout may be sticky by source
			c.Traffic.Source, c.Traffic.Node = source, b.node()
		}
	}
	c.Limits, c.Traffic.Timeouts, c.Traffic.Retry = c.Limits.Lower(u.Limits), c.Traffic.Timeouts.Lower(u.Timeouts), c.Traffic.Retry.Lower(u.Retry)
	b.clusters[name] = c
	return name
}

// PeerOf returns the peer mesh of an upstream's cluster, whether or not the peering exists, or "".
func PeerOf(c proxy.Cluster) string {
	if _, peer, _ := strings.Cut(c.Name, "@"); catalog.CheckPeer(peer) == nil { // as opposed to "node/instance"
		return peer
	}
	return ""
}

// peerFailover adds the clusters in the peer meshes that a cluster fails over to.
func (b *builder) peerFailover(c *proxy.Cluster, r records, destination catalog.Name) {
	settings := &c.Traffic.Settings
	if settings.PeerFailover == nil {
		return
	}
	settings.Ejection.Backoff = cmp.Or(settings.Ejection.Backoff, peerBackoff())
	known := b.specs(r).Service.Name != ""
	for _, peer := range settings.PeerFailover.Peers {
		far := b.peerCluster(proxy.PeerClusterName(c.Name, peer), r.inPeer(peer, destination), peer, destination, c.Port, *settings)
		if !known && len(far.Endpoints) > 0 { // the service has never run in this mesh
			c.Protocol, known = far.Protocol, true
		}
		switch {
		case far.Denied != "":
			b.problem(far.Name, "cannot fail over: %s", far.Denied)
		case len(far.Endpoints) == 0:
		case far.Protocol != c.Protocol:
			b.problem(far.Name, "cannot fail over: the port is %s in this mesh but %s in %s", c.Protocol, far.Protocol, peer)
		default:
			far.Upgrade = c.Upgrade
			shareConnectionSettings(&far, c)
			b.clusters[far.Name], c.Failover = far, append(c.Failover, far.Name)
		}
	}
}

// peerCluster returns the cluster for one port of a peer mesh's service. That mesh's subsets and rollout replace those in settings.
func (b *builder) peerCluster(name string, r records, peer string, service catalog.Name, port string, settings traffic.Settings) proxy.Cluster {
	route, paired := b.routeTo(peer)
	_, exported := r.get("import")
	shared, problems := memo(b, "import", r, readImport)
	for _, problem := range problems {
		b.problem(name, "ignoring the data from peer mesh %s: %s", peer, problem.What)
	}
	settings = settings.WithoutFailover()
	specs := b.specs(r)
	selection := specs.Policy.For(port)
	settings.Subsets, settings.DefaultSubset = selection.Subsets, selection.DefaultSubset
	settings.Zones, settings.Ejection.Backoff = traffic.ZonesOff, cmp.Or(settings.Ejection.Backoff, peerBackoff())
	p, hasPort := specs.Service.Port(port)
	c := proxy.Cluster{
		Name: name, Service: spiffe.Service(cmp.Or(route.TrustDomain, peer+catalog.UnpairedSuffix), service.Namespace, service.Name),
		Port: port, Protocol: p.Protocol.OrAuto(), Upgrade: p.Upgrade, Limits: settings.Limits.Limits,
		Traffic: traffic.Plan{Settings: settings, Overlay: specs.Overlay},
	}
	switch denied, isDenied := r.get("denied"); {
	case isDenied:
		c.Denied = reason(denied)
	case !paired || !exported:
		b.waiting(name, "waiting for the servers to send %s", catalog.WithPeer(peer, service.Short()))
	case !hasPort:
		b.problem(name, "service %s has no port %q%s", catalog.WithPeer(peer, service.Short()), port, didYouMean(nearestPort(b.specs(r).Service, port)))
	default:
		c.RoleHolders, c.NonMembers = importedRoleHolders(shared, peer), importedNonMembers(shared, peer, port)
		for _, i := range shared.Serving(port, "") {
			served, _ := i.Port(port)
			e := peerEndpoint(service, i, served)
			e.Node, e.Tier, e.Relayed = catalog.WithPeer(peer, i.Node), int(catalog.TierServing-i.Tier), !route.IsDirect(i.Address)
			c.Endpoints = append(c.Endpoints, e)
		}
	}
	return c
}

// readImport returns what a peer mesh shares about a service, or the zero value if that is missing or invalid.
func readImport(b *builder, r records) (shared peers.Service) {
	data, exported := r.get("import")
	if !exported {
		return shared
	}

	if err := cmp.Or(json.Unmarshal(data, &shared), shared.Validate()); err != nil {
		b.problem(r.service(), "%v", err)
		return peers.Service{}
	}

	return shared
}

func peerEndpoint(service catalog.Name, i peers.Instance, p peers.Port) proxy.Endpoint {
	return proxy.Endpoint{
		Instance: i.ID, Node: i.Node, Address: i.Address, Weight: i.Weight, Subsets: strings.Join(p.AllSubsets(), ","),
		ServerName: proxy.ServerName(p.Name, i.ID, service.Name, service.Namespace),
	}
}

// peering returns the routes to all peer meshes, and the services that this host's mesh gateways
// export to them. It also adds the gateways' listeners.
func (b *builder) peering(definitions []catalog.Definition) (all []proxy.Peer, exports []proxy.Export) {
	gateways, byService := map[catalog.Name]string{}, map[string]proxy.Export{}
	for _, d := range definitions {
		if d.MeshGateway == nil {
			continue
		}

		gateways[d.Ref()] = d.ID
		b.exports(d.Ref(), byService)

		if !b.gatewayDrained(d) { // a closed port takes it out of any load balancer
			name := "relay/" + d.Ref().String() + "/" + d.ID
			b.listeners[name] = proxy.Listener{Name: name, Kind: proxy.ListenRelay, Address: d.MeshGateway.Address(""), Source: b.identity(d.Ref())}
		}
	}
	for name := range b.view.Items(view.Peers()) {
		r, ok := b.routeTo(name)
		if !ok {
			continue
		}
		p := proxy.Peer{
			Name: name, TrustDomain: r.TrustDomain, Gateway: b.identity(r.Near.Service), Gateways: r.Near.Addresses,
			Epochs: [2]uint32{r.Near.Epoch, r.Far.Epoch}, Draining: r.Draining,
		}
		if instance, isGateway := gateways[r.Near.Service]; isGateway {
			far := r.Far.Service
			p.Link = &proxy.Link{
				Node: b.node(), Instance: instance, Drained: slices.Contains(r.Drained, b.node()),
				Gateway: spiffe.Service(r.TrustDomain, far.Namespace, far.Name), Dial: r.Far.Addresses,
			}
		}
		all = append(all, p)
	}
	return all, sorted(byService)
}

// gatewayDrained reports whether a local mesh gateway has been taken out of service.
func (b *builder) gatewayDrained(d catalog.Definition) bool {
	_, nodeDrained := b.view.Get(view.Node(), "drained")
	_, instanceDrained := b.view.Get(view.Node(), "drained/"+d.Ref().String()+"/"+d.ID)
	if nodeDrained || instanceDrained {
		return true
	}

	// Routes also list gateways that are failing a check. A check of the gateway's own port would never recover if that closed the port.
	if len(d.Checks) > 0 {
		return false
	}

	for peer := range b.view.Items(view.Peers()) {
		route, ok := b.routeTo(peer)
		if ok && route.Near.Service == d.Ref() && slices.Contains(route.Drained, b.node()) {
			return true
		}
	}

	return false
}

func (b *builder) exports(gateway catalog.Name, all map[string]proxy.Export) {
	for key, data := range b.view.Items(view.Exports(gateway)) {
		var reach peers.Reach
		service, err := catalog.ParseName(key)
		if err = cmp.Or(err, json.Unmarshal(data, &reach)); err != nil {
			b.problem("export "+key, "cannot parse the service export, so peer meshes cannot reach the service: %v", err)
			continue
		}
		e := proxy.Export{Service: service, To: reach.To}
		for _, i := range reach.Instances {
			for _, p := range i.Ports {
				exported := peerEndpoint(service, i, p)
				if i.Tier == catalog.TierStale {
					exported.Tier = 1
				}

				e.Endpoints = append(e.Endpoints, exported)
			}
		}
		all[key] = e
	}
}

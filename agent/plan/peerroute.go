package plan

import (
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy"
)

// imports returns the value of traffic.Specs.Imports for a route.
func (b *builder) imports(r records, route traffic.Route) map[traffic.Ref]traffic.Specs {
	all := map[traffic.Ref]traffic.Specs{}

	for _, ref := range route.Imports() {
		shared, _ := memo(b, "import", r.inPeer(ref.Peer, ref.Service), readImport) // peerCluster reports the problems
		if shared.Spec.Name != "" {
			all[ref] = shared.Specs()
		}
	}

	return all
}

// shareConnectionSettings applies the called service's multiplex and aperture settings to its cluster in a peer mesh.
func shareConnectionSettings(far, called *proxy.Cluster) {
	far.NoMultiplex, far.MultiplexSessions, far.NoAperture = called.NoMultiplex, called.MultiplexSessions, called.NoAperture
}

// peerDestinations adds the clusters in the peer meshes that a cluster's route sends to. They have neither a route nor
// failover, so no call crosses sites twice.
func (b *builder) peerDestinations(c *proxy.Cluster, r records) {
	hasProtocol := b.specs(r).Service.Name != "" || len(c.Failover) > 0

	for _, o := range c.Traffic.Others {
		if o.Peer == "" {
			continue
		}

		far := b.peerCluster(c.ClusterOf(o.Target()), r.inPeer(o.Peer, o.Service), o.Peer, o.Service, o.Port, o.Settings)
		shareConnectionSettings(&far, c)

		switch {
		case len(far.Endpoints) == 0:
		case !hasProtocol: // the service has never run in this mesh
			c.Protocol, hasProtocol = far.Protocol, true
		case !traffic.Compatible(c.Protocol, far.Protocol):
			b.problem(far.Name, "cannot route calls to %s: the port is %s in this mesh but %s in %s", o.Ref(), c.Protocol, far.Protocol, o.Peer)
			far.Endpoints = nil
		}

		b.clusters[far.Name] = far
	}
}

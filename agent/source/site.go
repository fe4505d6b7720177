package source

import (
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
)

// Site is what a host knows about Consul datacenters. With the zero value, every datacenter is another one.
type Site struct {
	// Datacenter is the local name, if the operator has configured one.
	Datacenter string
	// Peers are the names of the peer meshes, whether or not they are paired or reachable.
	Peers []string
	// PeersKnown is false until a server has sent Peers to this process or an earlier one.
	PeersKnown bool
}

// Resolve returns the service with its upstreams for other datacenters changed to PEER:service.
func (s Site) Resolve(service Service) Service {
	if len(service.Datacenters) == 0 {
		return service
	}

	upstreams := slices.Clone(service.Definition.Upstreams)
	for i, u := range upstreams {
		datacenter := service.Datacenters.Of(u)
		if u.Peer() == "" && !s.presumesLocal(datacenter) {
			upstreams[i].Service = catalog.WithPeer(consul.UpstreamPeer(datacenter, "", s.Datacenter), u.Service)
		}
	}

	service.Definition.Upstreams = upstreams

	return service
}

// presumesLocal reports whether a name may be the one of a single site that has never configured it.
func (s Site) presumesLocal(datacenter string) bool {
	return s.Datacenter == "" && s.PeersKnown && !slices.Contains(s.Peers, consul.Label(datacenter))
}

// Site returns the current result of Config.Site.
func (s *Set) Site() Site {
	if s.cfg.Site == nil {
		return Site{}
	}

	return s.cfg.Site()
}

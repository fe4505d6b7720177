package source

import (
	"slices"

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

	service.Definition.Upstreams = service.Datacenters.Resolve(service.Definition.Upstreams, s.localName())

	return service
}

// localName returns the datacenter name that means this mesh, or "" if no name does. An unnamed site has Consul's default
// name, unless a peer has that name or may have it.
func (s Site) localName() string {
	if s.Datacenter == "" && s.PeersKnown && !slices.Contains(s.Peers, consul.DefaultDatacenter) {
		return consul.DefaultDatacenter
	}

	return s.Datacenter
}

// Site returns the current result of Config.Site.
func (s *Set) Site() Site {
	if s.cfg.Site == nil {
		return Site{}
	}

	return s.cfg.Site()
}

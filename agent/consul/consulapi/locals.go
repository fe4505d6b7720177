package consulapi

import (
	"cmp"
	"maps"
	"slices"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/server/client"
)

// A local is an instance on this host as the agent endpoints list it.
type local struct {
	service *api.AgentService
	ref     catalog.Name
	// listedRef differs from ref if the instance's sidecar serves another name.
	listedRef catalog.Name
	key       string
	origin    string
	checks    []*api.HealthCheck
	names     map[string]string // names of its checks in the mesh, by check ID
}

// A detail says which parts of a local are needed.
type detail int

const (
	withChecks detail = iota
	withoutChecks
)

// locals returns the local instances that the caller may read. The following functions return subsets of them.
func (s *Server) locals(c *call, wanted detail) []local {
	return buildLocals(s, c, wanted, s.hosted.all(), slices.Collect(maps.Keys(s.host.Nomad.registrations())))
}

func localsWithID(s *Server, c *call, id string) []local {
	all := buildLocals(s, c, withChecks, s.hosted.find(handle{byID, id}), []string{id})

	return slices.DeleteFunc(all, func(l local) bool { return l.service.ID != id })
}

func localsNamed(s *Server, c *call, name catalog.Name) []local {
	var connectIDs []string

	for id, r := range s.host.Nomad.registrations() { // these may have no instance yet
		if r.Service == name {
			connectIDs = append(connectIDs, id)
		}
	}

	all := buildLocals(s, c, withChecks, s.hosted.find(handle{byName, name.String()}), connectIDs)

	return slices.DeleteFunc(all, func(l local) bool { return cmp.Or(l.listedRef, l.ref) != name })
}

// localsForCheck returns at least the instances that have a check with an ID, or with the name that the ID maps to.
func localsForCheck(s *Server, c *call, id string) []local {
	found := s.hosted.find(handle{byCheck, id}, handle{byCheck, consul.CheckName(id)})

	connectIDs := []string{s.host.Nomad.ownerOfCheck(id)}
	for _, h := range found {
		connectIDs = append(connectIDs, h.id)
	}

	return buildLocals(s, c, withChecks, found, connectIDs)
}

// buildLocals returns the instances and the Nomad Connect services that the caller may read.
func buildLocals(s *Server, c *call, wanted detail, instances []*hosted, connectIDs []string) []local {
	registered, namespace := s.registered(), c.namespace()
	readsAll := c.who.may(catalog.VerbRead, client.KindInstance, catalog.Name{Namespace: namespace, Name: "*"})
	all := make([]local, 0, len(instances))

	for _, h := range instances {
		ref := h.Definition.Ref()
		if ref.Namespace != namespace || isDeregistered(h.Definition.Meta) || !readsAll && !c.who.may(catalog.VerbRead, client.KindInstance, ref) {
			continue
		}

		var r registration
		if own := registered[registrationKey(namespace, h.id)]; own != nil && own.published.Origin == h.Origin {
			r = own.registration
		}

		if r.ID != "" || !isNomadID(h.id) { // Nomad must see only what was registered
			all = append(all, buildLocal(s, c, wanted, h, &r))
		}
	}

	return s.host.Nomad.addTo(all, c, s, connectIDs)
}

// buildLocal converts an instance. r is zero unless the instance was registered through this API.
func buildLocal(s *Server, c *call, wanted detail, h *hosted, r *registration) local {
	l := local{ref: h.Definition.Ref(), listedRef: h.instance.listedRef(), key: h.key, origin: h.Origin}

	if r.ID != "" {
		l.service = new(r.Echo)
	} else {
		l.service = unregisteredService(s, c, h)
	}

	l.service.Datacenter = s.cfg.Datacenter

	if wanted == withoutChecks {
		return l
	}

	l.names = map[string]string{}

	add := func(check api.HealthCheck) {
		check.Node, check.ServiceID, check.ServiceName, check.ServiceTags = s.host.Node, l.service.ID, l.service.Service, l.service.Tags
		l.checks = append(l.checks, &check)
	}

	for _, state := range s.host.States(h.Service) {
		check := api.HealthCheck{
			CheckID: h.instance.checkID(state.Name), Name: state.Name,
			Status: statusOf(state.Health), Output: state.Output, Type: string(state.Kind),
		}

		if own, ok := r.check(state); ok {
			check.CheckID, check.Name, check.Notes, check.Type = own.ID, checkTitle(own.Name, r.Name), own.Notes, own.Listed().Type
		} else if listed, ok := h.instance.listed.Checks[state.Name]; ok && listed.Type == check.Type {
			check.CheckID = listed.ID
		} else if r.ID != "" || h.Definition.ConsulHealth {
			continue // Consul has no automatic checks, and Nomad would keep trying to remove checks that it didn't register
		}

		l.names[check.CheckID] = state.Name
		add(check)
	}

	if h.Drain {
		add(maintenanceCheck(l.service.ID, cmp.Or(r.Maintenance, h.Maintenance)))
	}

	return l
}

// A locatedService is a result of unregisteredService, with everything that it depends on other than the instance.
type locatedService struct {
	meshAddress string
	loopback    []uint16
	viewer      viewer
	service     api.AgentService
}

// unregisteredService returns an instance from another source with the address at which it responds to the caller. The result is a
// shallow copy.
func unregisteredService(s *Server, c *call, h *hosted) *api.AgentService {
	address, loopback, v := s.host.MeshAddress(), s.host.Checks.Loopback(h.key), s.host.viewer(c)

	if last := h.located.Load(); last != nil && last.meshAddress == address && slices.Equal(last.loopback, loopback) && last.viewer == v {
		return new(last.service)
	}

	one, i := h.Service, *h.instance

	one.Loopback = loopback
	i.MeshAddress = one.Definition.Instance(s.host.Node, address).MeshAddress
	i.Listing = one.Listed(address)

	service := direct(&i, v)
	service.Proxy = nil
	h.located.Store(&locatedService{meshAddress: address, loopback: slices.Clone(loopback), viewer: v, service: *service})

	return service
}

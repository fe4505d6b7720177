package consulapi

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"maps"
	"net"
	"slices"
	"strconv"
	"strings"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
)

// A listing is the part of a mirror that a request selects. It can be used without the mirror's lock.
type listing struct {
	datacenter string
	instances  []*instance
	nodes      map[string]node
	order      func(node, other string) int
}

// list selects by the service or node in the path, the namespace, and node-meta.
func (m *mirror) list(c *call, datacenter string) listing {
	l := listing{datacenter: datacenter, nodes: map[string]node{}}
	only, namespace := strings.ToLower(c.PathValue("node")), c.namespace()
	admit := func(n node) bool {
		for _, pair := range c.query["node-meta"] {
			key, want, _ := strings.Cut(pair, ":")
			if value, has := n.labels[key]; !has || value != want {
				return false
			}
		}
		if only != "" && n.name != only {
			return false
		}
		if l.nodes[n.name].address == "" {
			n.stale = n.stale || m.down[n.name]
			l.nodes[n.name] = n
		}
		return true
	}
	services := m.services
	if name := c.service(); name.IsZero() {
		for _, n := range m.nodes {
			admit(n)
		}
	} else {
		services = map[catalog.Name]*service{name: cmp.Or(m.services[name], &service{})}
	}
	for name, s := range services {
		for _, i := range s.instances {
			n, known := m.nodes[i.Node]
			if !known { // the token may not read the node, but the instance provides these fields
				n.name, n.stale = i.Node, i.status.Stale
				n.address, _ = splitAddress(i.MeshAddress)
			}
			if name.Namespace == namespace && admit(n) {
				l.instances = append(l.instances, i)
			}
		}
	}
	return l
}

// sort orders by node, service and ID, with the node named by near first. Traefik 2 matches catalog and health rows by position.
func (l *listing) sort(near, self string) {
	if near == "_agent" {
		near = self
	}
	rank := func(node string) string {
		if node == near {
			return ""
		}
		return node
	}
	l.order = func(a, b string) int { return cmp.Compare(rank(a), rank(b)) }
	slices.SortFunc(l.instances, func(a, b *instance) int {
		return cmp.Or(l.order(a.Node, b.Node), cmp.Compare(a.Service, b.Service), cmp.Compare(a.ID, b.ID))
	})
}

func (l *listing) nodeNames() []string { return slices.SortedFunc(maps.Keys(l.nodes), l.order) }

func (l *listing) node(name string) *api.Node {
	n := l.nodes[name]
	return &api.Node{
		ID: nodeID(name), Node: name, Address: n.address, Datacenter: l.datacenter, Meta: maps.Collect(maps.All(n.labels)),
		TaggedAddresses: map[string]string{"lan": n.address, "wan": n.address}, CreateIndex: n.created, ModifyIndex: n.modified,
	}
}

// nodeID derives an ID from a node name. It is formatted as a UUID, because some clients parse it.
func nodeID(name string) string {
	h := sha256.Sum256([]byte(name))
	return fmt.Sprintf("%x-%x-%x-%x-%x", h[:4], h[4:6], h[6:8], h[8:10], h[10:16])
}

func splitAddress(address string) (host string, port int) {
	host, number, err := net.SplitHostPort(address)
	if err != nil {
		return address, 0
	}
	port, _ = strconv.Atoi(number)
	return host, port
}

// nodeCheck represents a node's lease, using the ID of Consul's gossip check.
func nodeCheck(name string, stale bool) *api.HealthCheck {
	c := &api.HealthCheck{Node: name, CheckID: "serfHealth", Name: "Serf Health Status", Status: api.HealthPassing, Output: "the agent is connected", ServiceTags: []string{}}
	if stale {
		c.Status, c.Output = api.HealthCritical, "the agent is unreachable"
	}
	return c
}

// name returns the service name as originally registered, unless that name maps to a different service.
func (i *instance) name() string {
	if name := i.Meta[consul.MetaName]; name != "" && consul.Label(name) == i.Service {
		return name
	}
	return i.Service
}

// serviceID returns an ID that is unique on the node. The mesh's ID is unique only within a service.
func (i *instance) serviceID() string {
	if id := i.Meta[consul.MetaID]; id != "" {
		return id
	}
	if strings.HasPrefix(i.ID, i.Service) {
		return i.ID
	}
	return i.Service + ":" + i.ID
}

// A serviceView converts an instance to a Consul service with the address that clients should use. It returns nil if there is no such address.
type serviceView func(*instance) *api.AgentService

// direct is the serviceView that lists where the application responds without the mesh. The port is 0 if only the mesh can reach it.
// An address that the application registered itself is listed as it is.
func direct(i *instance) *api.AgentService {
	s := ownPorts(i)
	if len(i.Listing.Ports) == 0 || s.Address != "" {
		return s
	}
	at := i.Locate(i.port.Name, true)
	if node, _ := splitAddress(i.MeshAddress); at.Host != node {
		s.Address = at.Host
	}
	s.Port = int(at.Port)
	for n, p := range s.Ports {
		if s.Ports[n].Port = 0; i.Locate(p.Name, true).Host == at.Host {
			s.Ports[n].Port = int(i.Locate(p.Name, true).Port)
		}
	}
	return s
}

// ownPorts returns the instance with the ports that the application listens on in its own network.
func ownPorts(i *instance) *api.AgentService {
	s := &api.AgentService{
		ID: i.serviceID(), Service: i.name(), Tags: append([]string{}, i.ListedTags()...), Meta: map[string]string{},
		Address: cmp.Or(i.Meta[consul.MetaAddress], i.External), Port: int(i.port.Port),
		Weights: api.AgentWeights{Passing: max(1, i.Weight), Warning: max(1, i.Weight)}, CreateIndex: i.created, ModifyIndex: i.modified,
		Proxy: &api.AgentServiceConnectProxyConfig{}, Connect: &api.AgentServiceConnect{Native: i.Meta[consul.MetaNative] != ""},
	}
	for key, value := range i.Meta {
		if !strings.HasPrefix(key, consul.MetaPrefix) {
			s.Meta[key] = value
		}
	}
	if i.Namespace != catalog.DefaultNamespace {
		s.Namespace = i.Namespace
	}
	for _, p := range i.Ports {
		if len(i.Ports) > 1 {
			s.Ports = append(s.Ports, api.ServicePort{Name: p.Name, Port: int(p.Port), Default: p.Name == i.port.Name})
		}
	}
	return s
}

// throughMesh is the serviceView that lists the mutual TLS port.
func throughMesh(i *instance) *api.AgentService {
	s := ownPorts(i)
	switch {
	case s.Port == 0:
		return nil
	case s.Connect.Native:
		return s
	}
	s.Proxy.DestinationServiceName, s.Proxy.DestinationServiceID, s.Proxy.LocalServicePort = s.Service, s.ID, s.Port
	s.Kind, s.ID, s.Service, s.Ports = api.ServiceKindConnectProxy, s.ID+"-sidecar-proxy", s.Service+"-sidecar-proxy", nil
	s.Address, s.Port = splitAddress(i.MeshAddress)
	s.Meta["mesh-server-name"] = i.port.ServerName
	return s
}

// checks returns the instance's checks, with a critical one for each reason that the mesh would not use it.
// The result is never empty, because Traefik and Fabio detect new instances by their checks.
func (i *instance) checks() (all api.HealthChecks) {
	id, name, tags := i.serviceID(), i.name(), append([]string{}, i.ListedTags()...)
	add := func(checkID, title string, health catalog.Health, output string) {
		all = append(all, &api.HealthCheck{
			Node: i.Node, CheckID: checkID, Name: title, Status: statusOf(health), Output: output,
			ServiceID: id, ServiceName: name, ServiceTags: tags, CreateIndex: i.created, ModifyIndex: i.modified,
		})
	}
	for _, c := range i.status.Checks {
		add(i.checkID(c.Name), c.Name, c.Health, c.Output)
	}
	if i.status.Drain {
		add(api.ServiceMaintPrefix+id, maintenanceTitle, catalog.HealthCritical, "")
	}
	if i.status.Down != "" {
		add("mesh:"+id, "mesh", catalog.HealthCritical, i.status.Down)
	} else if len(i.status.Checks) == 0 {
		add("mesh:"+id, "mesh", i.status.Health, "")
	}
	return all
}

const maintenanceTitle = "Service Maintenance Mode"

// checkID returns an ID that is unique on the node. For checks registered through this API, the name is already the ID.
func (i *instance) checkID(name string) string {
	if i.Meta[consul.MetaID] != "" && name != listenCheck && name != reachCheck && !isJobCheck(i.Meta[consul.MetaID], name) {
		return name
	}
	return "service:" + i.serviceID() + ":" + name
}

// The checks that the agent adds automatically.
const listenCheck, reachCheck = "listening", "reachable"

func statusOf(h catalog.Health) string {
	if h.Usable() {
		return string(h)
	}
	return api.HealthCritical
}

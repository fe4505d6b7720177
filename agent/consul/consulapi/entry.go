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
	viewer     viewer
	instances  []*instance
	nodes      map[string]node
	order      func(node, other string) int
	// withheld names the services that exist in another datacenter, but whose instances are unknown.
	withheld []string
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
	if c.service().IsZero() {
		for _, n := range m.nodes {
			admit(n)
		}
		for name := range m.withheld {
			if name.Namespace == namespace {
				l.withheld = append(l.withheld, name.Name)
			}
		}
	}
	for name, s := range m.selectServices(c.service(), c.connect) {
		for _, i := range s.instances {
			n, known := m.nodes[i.Node]
			if !known { // the token may not read the node, but the instance provides these fields
				n.name, n.stale = i.Node, i.status.Stale
				n.address, _ = splitAddress(i.MeshAddress)
			}
			if name.Namespace == namespace && !isDeregistered(i.Meta) && admit(n) {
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
	tagged := taggedByFamily(n.address, n.address)
	tagged["lan"], tagged["wan"] = n.address, n.address
	return &api.Node{
		ID: nodeID(name), Node: name, Address: n.address, Datacenter: l.datacenter, Meta: maps.Collect(maps.All(n.labels)),
		TaggedAddresses: tagged, CreateIndex: n.created, ModifyIndex: n.modified,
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

// name returns the service name that the catalog lists.
func (i *instance) name() string { return cmp.Or(i.application, i.servedName()) }

// servedName returns the service name as originally registered, unless that name maps to a different service.
func (i *instance) servedName() string {
	for _, name := range []string{i.listed.Name, i.Meta[consul.MetaName]} {
		if name != "" && consul.Label(name) == i.Service {
			return name
		}
	}
	return i.Service
}

// serviceID returns an ID that is unique on the node. The mesh's ID is unique only within a service.
func (i *instance) serviceID() string {
	if id := cmp.Or(i.listed.ID, i.Meta[consul.MetaID]); id != "" {
		return id
	}
	if strings.HasPrefix(i.ID, i.Service) {
		return i.ID
	}
	return i.Service + ":" + i.ID
}

// checkTitle returns a registered check's name, or Consul's default.
func checkTitle(name, service string) string { return cmp.Or(name, "Service '"+service+"' check") }

// checkID returns an ID that is unique on the node. For checks that an older agent registered through this API, the name is already the ID.
func (i *instance) checkID(name string) string {
	if i.listed.ID == "" && i.Meta[consul.MetaID] != "" && name != listenCheck && name != reachCheck {
		return name
	}
	return "service:" + i.serviceID() + ":" + name
}

func statusOf(h catalog.Health) string {
	if h.Usable() {
		return string(h)
	}
	return api.HealthCritical
}

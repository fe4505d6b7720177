package consulapi

import (
	"cmp"
	"crypto/sha256"
	"encoding/hex"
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
	// tags is filled in only for topicTags, whose listing then omits the catalog's instances and nodes.
	tags serviceTags
	// withheld names the services that exist in another datacenter, but whose instances are unknown.
	withheld []string
}

// topic returns the part of the catalog that a query depends on.
func (c *call) topic() topic {
	node, state := c.PathValue("node"), c.PathValue("state")

	switch {
	case c.selects == topicConnect:
		return connectTopic(c.service())
	case c.PathValue("name") != "":
		return serviceTopic(c.service())
	case node != "":
		return nodeTopic(strings.ToLower(node))
	case state != "" && state != api.HealthAny && state != api.HealthPassing:
		return stateTopic(state)
	default:
		return topic{kind: c.selects}
	}
}

// nodesOf returns the sorted names of the nodes that can appear in a response about a topic, other than through a
// service's instances. self is this agent's node. m.mu must be held.
func (m *mirror) nodesOf(t topic, self string) (names []string) {
	switch t.kind {
	case topicService, topicConnect, topicTags:
	case topicNode:
		names = append(names, t.name.Name)
	case topicState:
		names = append(names, self) // its checks may not be in the mirror
		names = slices.AppendSeq(slices.AppendSeq(names, maps.Keys(m.staleNodes)), maps.Keys(m.down))

		for _, i := range m.members(t) {
			names = append(names, i.Node)
		}
	case topicAll, topicNodes:
		names = slices.AppendSeq(make([]string, 0, len(m.nodeNames)), maps.Keys(m.nodeNames))
	}

	slices.Sort(names)

	return slices.Compact(names)
}

// instancesOf returns the sorted instances that a response about a topic is built from. nodes is the result of nodesOf.
// m.mu must be held.
func (m *mirror) instancesOf(t topic, namespace string, nodes []string) []*instance {
	all := slices.Clone(m.members(t))

	for _, name := range nodes {
		switch t.kind {
		case topicAll:
			all = append(all, m.members(nodeTopic(name))...)
		case topicNodes, topicState:
			all = append(all, m.representatives(name, namespace)...)
		default:
		}
	}

	if agent := m.listedAgent(t); agent != nil {
		all = append(all, agent)
	}

	all = slices.DeleteFunc(all, func(i *instance) bool { return i.Ref().Namespace != namespace })
	slices.SortFunc(all, compareInstances)

	return slices.Compact(all)
}

// list selects by the request's topic, namespace and node-meta. m.mu must be held.
func (m *mirror) list(c *call, t topic, self string) listing {
	nodes := m.nodesOf(t, self)
	l := listing{nodes: make(map[string]node, len(nodes)), order: strings.Compare, tags: serviceTags{}}
	namespace, labels := c.namespace(), c.query["node-meta"]

	admit := func(n node) bool {
		for _, pair := range labels {
			key, want, _ := strings.Cut(pair, ":")
			if value, has := n.labels[key]; !has || value != want {
				return false
			}
		}

		if earlier, seen := l.nodes[n.name]; !seen || earlier.address == "" && n.address != "" {
			n.stale = n.stale || m.down[n.name]
			l.nodes[n.name] = n
		}

		return true
	}

	for _, name := range nodes {
		if n, known := m.nodes[name]; known {
			admit(n)
		}
	}

	l.instances = slices.DeleteFunc(m.instancesOf(t, namespace, nodes), func(i *instance) bool {
		n, known := m.nodes[i.Node]
		if !known { // the token may not read the node, but the instance provides these fields
			n.name, n.stale = i.Node, i.status.Stale
			n.address, _ = splitAddress(i.MeshAddress)
		}

		return !admit(n)
	})

	if t.kind == topicTags {
		for key := range m.tags {
			switch {
			case key.namespace != namespace:
			case key.isTag:
				l.tags.add(key.service, key.tag)
			default:
				l.tags.add(key.service)
			}
		}
	}

	for name := range m.withheld {
		if name.Namespace == namespace {
			l.withheld = append(l.withheld, name.Name)
		}
	}

	return l
}

// putFirst moves a node and its instances to the front.
func (l *listing) putFirst(near string) {
	rank := func(node string) string {
		if node == near {
			return ""
		}

		return node
	}

	l.order = func(a, b string) int { return cmp.Compare(rank(a), rank(b)) }
	slices.SortStableFunc(l.instances, func(a, b *instance) int { return l.order(a.Node, b.Node) })
}

func (l *listing) nodeNames() []string { return slices.SortedFunc(maps.Keys(l.nodes), l.order) }

func (l *listing) node(name string) *api.Node {
	n := l.nodes[name]
	tagged := taggedByFamily(n.address, n.address)
	tagged["lan"], tagged["wan"] = n.address, n.address
	labels := n.labels
	if labels == nil {
		labels = map[string]string{}
	}
	return &api.Node{
		ID: nodeID(name), Node: name, Address: n.address, Datacenter: l.datacenter, Meta: labels,
		TaggedAddresses: tagged, CreateIndex: n.created, ModifyIndex: n.modified,
	}
}

// nodeID derives an ID from a node name. It is formatted as a UUID, because some clients parse it.
func nodeID(name string) string {
	sum := sha256.Sum256([]byte(name))
	h := hex.EncodeToString(sum[:16])
	return h[:8] + "-" + h[8:12] + "-" + h[12:16] + "-" + h[16:20] + "-" + h[20:]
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
		if name == i.Service || name != "" && consul.Label(name) == i.Service {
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

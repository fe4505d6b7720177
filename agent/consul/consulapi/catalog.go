package consulapi

import (
	"cmp"
	"net/http"
	"slices"
	"strconv"
	"strings"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/internal/platform/consul"
)

// filterOf compiles the request's filter for rows of type T.
func filterOf[T any](c *call) (func(T) bool, error) {
	match, err := consul.Filter[T](c.query.Get("filter"))
	if err != nil {
		return nil, fail(http.StatusBadRequest, "Failed to create boolean expression evaluator: %v", err)
	}
	return match, nil
}

// query reads rows and applies the request's filter. shape builds the response from the matching rows;
// if it is nil, the rows are the response.
func query[T any](s *Server, c *call, rows func(listing) []T, shape func(listing, []T) any) (any, error) {
	match, err := filterOf[T](c)
	if err != nil {
		return nil, err
	}
	return readCatalog(s, c, func(l listing) any {
		kept := slices.DeleteFunc(rows(l), func(row T) bool { return !match(row) })
		if kept == nil {
			kept = []T{}
		}
		if shape != nil {
			return shape(l, kept)
		}
		return kept
	})
}

// tagged reports whether s is non-nil and has every tag in the request.
func (c *call) tagged(s *api.AgentService) bool {
	return s != nil && !slices.ContainsFunc(c.query["tag"], func(want string) bool {
		return !slices.ContainsFunc(s.Tags, func(tag string) bool { return strings.EqualFold(tag, want) })
	})
}

// A catalogRow is api.CatalogService with the fields that Consul sends and its SDK lacks.
type catalogRow struct {
	ID, Node, Address, Datacenter          string
	TaggedAddresses, NodeMeta              map[string]string
	ServiceKind                            api.ServiceKind
	ServiceID, ServiceName, ServiceAddress string
	ServiceTags                            []string
	ServiceTaggedAddresses                 map[string]api.ServiceAddress `json:",omitempty"`
	ServiceWeights                         api.AgentWeights
	ServiceMeta                            map[string]string
	ServicePort                            int
	ServicePorts                           api.ServicePorts `json:",omitempty"`
	ServiceSocketPath                      string
	ServiceEnableTagOverride               bool
	ServiceProxy                           *api.AgentServiceConnectProxyConfig
	ServiceConnect                         *api.AgentServiceConnect
	Namespace                              string `json:",omitempty"`
	CreateIndex, ModifyIndex               uint64
}

func catalogRows(c *call, show serviceView) func(listing) []*catalogRow {
	return func(l listing) (rows []*catalogRow) {
		for _, i := range l.instances {
			if s, n := show(i, l.viewer), l.node(i.Node); c.tagged(s) {
				rows = append(rows, &catalogRow{
					ID: n.ID, Node: n.Node, Address: n.Address, Datacenter: n.Datacenter, TaggedAddresses: n.TaggedAddresses, NodeMeta: n.Meta,
					ServiceKind: s.Kind, ServiceID: s.ID, ServiceName: s.Service, ServiceAddress: s.Address, ServiceTags: s.Tags,
					ServiceWeights: s.Weights, ServiceMeta: s.Meta, ServicePort: s.Port, ServiceProxy: s.Proxy, ServiceConnect: s.Connect,
					ServicePorts: s.Ports, ServiceTaggedAddresses: s.TaggedAddresses, ServiceSocketPath: s.SocketPath, ServiceEnableTagOverride: s.EnableTagOverride,
					Namespace: s.Namespace, CreateIndex: s.CreateIndex, ModifyIndex: s.ModifyIndex,
				})
			}
		}
		return rows
	}
}

func (s *Server) catalogService(show serviceView) handler {
	return func(c *call) (any, error) { return query(s, c, catalogRows(c, show), nil) }
}

func (s *Server) catalogServices(c *call) (any, error) {
	filtered := c.query.Get("filter") != ""
	if !filtered && !c.query.Has("node-meta") { // every client keeps this query open
		c.selects = topicTags
	}

	c.query.Del("tag") // Consul ignores it here

	return query(s, c, catalogRows(c, direct), func(l listing, rows []*catalogRow) any {
		for _, row := range rows {
			l.tags.add(row.ServiceName, row.ServiceTags...)
		}
		for _, name := range l.withheld {
			if !filtered {
				l.tags.add(name)
			}
		}
		return l.tags.sorted()
	})
}

// serviceTags is the response of catalog/services.
type serviceTags map[string][]string

func (s serviceTags) add(service string, tags ...string) { s[service] = append(s[service], tags...) }

func (s serviceTags) sorted() serviceTags {
	for service, tags := range s {
		slices.Sort(tags)
		s[service] = append([]string{}, slices.Compact(tags)...)
	}
	return s
}

func (s *Server) catalogNodes(c *call) (any, error) {
	c.selects = topicNodes
	return query(s, c, func(l listing) (rows []*api.Node) {
		for _, name := range l.nodeNames() {
			rows = append(rows, l.node(name))
		}
		return rows
	}, func(_ listing, nodes []*api.Node) any {
		rows := make([]nodeRow, len(nodes))
		for i, n := range nodes {
			rows[i] = nodeRowOf(n)
		}
		return rows
	})
}

// A nodeRow is an api.Node whose addresses are a struct. Encoding them as a map takes longer than the rest of the node.
type nodeRow struct {
	ID, Node, Address, Datacenter string
	TaggedAddresses               nodeAddresses
	Meta                          map[string]string
	CreateIndex, ModifyIndex      uint64
}

type nodeAddresses struct {
	LAN     string `json:"lan"`
	LANIPv4 string `json:"lan_ipv4,omitzero"`
	LANIPv6 string `json:"lan_ipv6,omitzero"`
	WAN     string `json:"wan"`
	WANIPv4 string `json:"wan_ipv4,omitzero"`
	WANIPv6 string `json:"wan_ipv6,omitzero"`
}

func nodeRowOf(n *api.Node) nodeRow {
	tagged := n.TaggedAddresses

	return nodeRow{
		ID: n.ID, Node: n.Node, Address: n.Address, Datacenter: n.Datacenter, Meta: n.Meta, CreateIndex: n.CreateIndex, ModifyIndex: n.ModifyIndex,
		TaggedAddresses: nodeAddresses{
			LAN: tagged["lan"], LANIPv4: tagged["lan_ipv4"], LANIPv6: tagged["lan_ipv6"],
			WAN: tagged["wan"], WANIPv4: tagged["wan_ipv4"], WANIPv6: tagged["wan_ipv6"],
		},
	}
}

func serviceRows(l listing) (rows []*api.AgentService) {
	for _, i := range l.instances {
		rows = append(rows, direct(i, l.viewer))
	}
	return rows
}

func (s *Server) catalogNode(c *call) (any, error) {
	return query(s, c, serviceRows, func(l listing, rows []*api.AgentService) any {
		if len(l.nodes) == 0 {
			return nil
		}
		out := api.CatalogNode{Node: l.node(l.nodeNames()[0]), Services: map[string]*api.AgentService{}}
		for _, row := range rows {
			out.Services[row.ID] = row
		}
		return out
	})
}

func (s *Server) catalogNodeServices(c *call) (any, error) {
	return query(s, c, serviceRows, func(l listing, rows []*api.AgentService) any {
		if len(l.nodes) == 0 {
			return api.CatalogNodeServiceList{}
		}
		return api.CatalogNodeServiceList{Node: l.node(l.nodeNames()[0]), Services: rows}
	})
}

func (s *Server) healthService(show serviceView) handler {
	return func(c *call) (any, error) {
		passing, err := c.flag("passing")
		if err != nil {
			return nil, err
		}
		return query(s, c, func(l listing) (rows []*api.ServiceEntry) {
			for _, i := range l.instances {
				service := show(i, l.viewer)
				if !c.tagged(service) {
					continue
				}

				unreachable := i.status.Stale || i.status.Quarantined && l.nodes[i.Node].stale
				throughProxy := service.Kind == api.ServiceKindConnectProxy && i.listed.Kind == api.ServiceKindTypical
				checks := slices.Concat(api.HealthChecks{nodeCheck(i.Node, unreachable)}, i.nodeChecks(), i.checksFor(throughProxy))

				if !passing || checks.AggregatedStatus() == api.HealthPassing {
					rows = append(rows, &api.ServiceEntry{Node: l.node(i.Node), Service: service, Checks: checks})
				}
			}
			return rows
		}, healthRows)
	}
}

// A healthRow is an api.ServiceEntry with a nodeRow and checkRows.
type healthRow struct {
	Node    nodeRow
	Service *api.AgentService
	Checks  []checkRow
}

func healthRows(_ listing, entries []*api.ServiceEntry) any {
	rows := make([]healthRow, len(entries))
	for i, entry := range entries {
		rows[i] = healthRow{Node: nodeRowOf(entry.Node), Service: entry.Service, Checks: checkRows(entry.Checks)}
	}
	return rows
}

// flag parses a boolean query parameter. A parameter without a value is true.
func (c *call) flag(name string) (bool, error) {
	on, err := strconv.ParseBool(cmp.Or(c.query.Get(name), "true"))
	if err != nil {
		return false, fail(http.StatusBadRequest, "Invalid value for ?%s", name)
	}
	return on && c.query.Has(name), nil
}

// healthChecks lists health checks by service, node or state.
func (s *Server) healthChecks(c *call) (any, error) {
	state, withNodes := cmp.Or(c.PathValue("state"), api.HealthAny), c.PathValue("name") == ""
	return query(s, c, func(l listing) (rows []*api.HealthCheck) {
		if withNodes {
			for _, name := range l.nodeNames() {
				rows = append(rows, nodeCheck(name, l.nodes[name].stale))
			}
		}
		l.instances = slices.DeleteFunc(l.instances, func(i *instance) bool { return i.isAgent })

		// Without an instance to carry them, a node's checks are known only to its own agent.
		_, selected := l.nodes[s.host.Node]
		carried := slices.ContainsFunc(l.instances, func(i *instance) bool { return i.Node == s.host.Node })

		if withNodes && selected && !carried && c.datacenter == "" {
			rows = append(rows, s.NodeChecks.visible(c)...)
		}

		for n, i := range l.instances {
			if withNodes && (n == 0 || l.instances[n-1].Node != i.Node) { // each of a node's instances carries its checks
				rows = append(rows, i.nodeChecks()...)
			}
			rows = append(rows, i.checks()...)
		}
		return slices.DeleteFunc(rows, func(row *api.HealthCheck) bool { return state != api.HealthAny && row.Status != state })
	}, func(_ listing, rows []*api.HealthCheck) any { return checkRows(rows) })
}

// Member states, as numbered by Consul's gossip protocol.
const memberAlive, memberFailed = 1, 4

func (s *Server) members(c *call) (any, error) {
	wan, err := c.flag("wan")
	if err != nil || wan {
		return []api.AgentMember{}, err // as on Consul's client agents
	}

	c.selects = topicNodes

	return readCatalog(s, c, func(l listing) any {
		rows := []api.AgentMember{}
		for _, name := range l.nodeNames() {
			rows = append(rows, s.member(l.nodes[name]))
		}
		return rows
	})
}

func (s *Server) member(n node) api.AgentMember {
	// Without a build, Nomad logs that this Consul is too old for tls_skip_verify.
	tags := map[string]string{"dc": s.cfg.Datacenter, "role": "node", "id": nodeID(n.name), "build": apiVersion + ":meshd"}
	m := api.AgentMember{Name: n.name, Addr: n.address, Status: memberAlive, Tags: tags}
	if n.stale {
		m.Status = memberFailed
	}
	return m
}

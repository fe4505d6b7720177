package consulapi

import (
	"net/netip"
	"slices"
	"strings"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/internal/platform/nomad"
)

// consulService is the service that Consul registers for its own servers. Clients resolve it to find the HTTP API.
const consulService = "consul"

// agentInstance returns this agent as an instance of consulService. The API lists no port, because a load
// balancer that exposes every service would publish the API together with its default token.
func agentInstance(s *Server) *instance {
	i := &instance{
		Instance: catalog.Instance{
			Namespace: catalog.DefaultNamespace, Service: consulService, ID: consulService,
			Node: s.host.Node, MeshAddress: s.host.MeshAddress(),
		},
		listed:  consul.Listed{ID: consulService},
		isAgent: true,
	}

	listener, err := netip.ParseAddrPort(s.cfg.Address)
	if err == nil && !listener.Addr().IsUnspecified() {
		i.listed.Address = listener.Addr().String()
	}

	i.apiPort = listener.Port()

	return i
}

func agentService() catalog.Name {
	return catalog.Name{Namespace: catalog.DefaultNamespace, Name: consulService}
}

// listedAgent returns this agent if a topic lists it, and otherwise nil. It isn't listed if an operator has defined
// consulService outside the Consul API. m.mu must be held.
func (m *mirror) listedAgent(t topic) *instance {
	if m.agent == nil || t.kind == topicConnect || t.kind == topicService && t.name != agentService() {
		return nil
	}

	isOperators := func(i *instance) bool { return !i.isRegistration() && len(i.Ports) > 0 }
	if !m.mayRead(agentService()) || slices.ContainsFunc(m.members(connectTopic(agentService())), isOperators) {
		return nil
	}

	agent := m.agent()
	if t.kind == topicNode && t != nodeTopic(agent.Node) {
		return nil
	}

	return agent
}

// agentTopics returns the topics that depend on listedAgent. m.mu must be held.
func (m *mirror) agentTopics() []topic {
	if m.agent == nil {
		return nil
	}

	return append(topicsAboutNode(m.agent().Node), serviceTopic(agentService()), topic{kind: topicTags})
}

// isOwnName reports whether host is a name for this API that no public DNS server can provide.
func (c Config) isOwnName(host string) bool {
	host = strings.TrimSuffix(host, ".")

	return host == "localhost" || host == "consul.service.consul" || host == "consul.service."+c.Datacenter+".consul"
}

// withSidecars adds the service that Consul registers for each SidecarService. It stands for the host's proxy.
func withSidecars(s *Server, all []local) []local {
	registered := s.registered()

	taken := map[string]bool{}
	for _, l := range all {
		taken[l.service.ID] = true
	}

	for _, l := range all {
		parent := l.service

		r := registered[registrationKey(l.ref.Namespace, parent.ID)]
		if r == nil || !r.Sidecar || taken[parent.ID+nomad.SidecarSuffix] {
			continue
		}

		address, port := splitAddress(s.host.MeshAddress())

		all = append(all, local{service: &api.AgentService{
			Kind: api.ServiceKindConnectProxy, ID: parent.ID + nomad.SidecarSuffix, Service: parent.Service + nomad.SidecarSuffix,
			Namespace: parent.Namespace, Datacenter: parent.Datacenter, Address: address, Port: port,
			Tags: parent.Tags, Meta: parent.Meta, Weights: parent.Weights,
			Proxy: &api.AgentServiceConnectProxyConfig{DestinationServiceName: r.ServedName(), DestinationServiceID: parent.ID},
		}})
	}

	return all
}

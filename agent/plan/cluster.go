package plan

import (
	"cmp"
	"encoding/json"
	"slices"
	"strings"

	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy"
)

// cluster adds the cluster for one port of a destination as seen by a source, along with the clusters
// that its route sends to, and returns its name.
func (b *builder) cluster(source, destination catalog.Name, u catalog.Upstream) string {
	if u.Peer() != "" {
		return b.imported(records{view: b.view, topic: view.UpstreamOf(source, u)}, source, u)
	}
	return b.clusterFrom(records{view: b.view, topic: view.Upstream(source, destination)}, source, destination, u)
}

// clusterFrom is like cluster, but takes the destination's records.
func (b *builder) clusterFrom(r records, source, destination catalog.Name, u catalog.Upstream) string {
	port := b.specs(r).PortName(u.Port)
	c := b.port(r, source, destination, port)
	if !b.called[c.Name] {
		b.called[c.Name] = true
		c.Traffic = traffic.NewPlan(source, destination, port, func(n catalog.Name) traffic.Specs {
			specs := b.specs(r.about(n))
			_, specs.Denied = r.about(n).get("denied")
			if n == destination {
				specs.Imports = b.imports(r, specs.Route)
			}
			return specs
		})
		if !c.Traffic.Source.IsZero() {
			c.Traffic.Node = b.node()
		}
		b.peerFailover(&c, r, destination)
		b.peerDestinations(&c, r)
		for _, o := range c.Traffic.Others {
			if o.Peer != "" {
				continue
			}
			if name := proxy.ClusterName(source, o.Service, o.Port); b.called[name] && !b.ofGateway(source, name) && !b.view.Has(view.Upstream(source, o.Service)) {
				delete(b.clusters, name) // a new upstream that is still waiting for its topic must not empty the cluster
			}
			other := b.port(r.about(o.Service), source, o.Service, o.Port)
			b.clusters[other.Name] = other
		}
	}
	c.Limits, c.Traffic.Timeouts, c.Traffic.Retry = c.Limits.Lower(u.Limits), c.Traffic.Timeouts.Lower(u.Timeouts), c.Traffic.Retry.Lower(u.Retry)
	b.clusters[c.Name] = c
	return c.Name
}

// node returns the name of this host.
func (b *builder) node() string {
	name, _ := memo(b, "node name", view.Node(), readNodeName)
	return name
}

func readNodeName(b *builder, topic view.Topic) string {
	var n catalog.Node
	if data, _ := b.view.Get(topic, "spec"); json.Unmarshal(data, &n) != nil {
		return ""
	}
	return n.Name
}

// port returns the cluster for a port: the one already in the plan, or a new one without routing or failover.
func (b *builder) port(r records, source, destination catalog.Name, port string) proxy.Cluster {
	name := proxy.ClusterName(source, destination, port)
	if c, done := b.clusters[name]; done {
		return c
	}
	delete(b.members, name) // clusterFrom may be replacing the cluster
	specs := b.specs(r)
	settings := specs.Policy.For(port)
	settings.Failover, settings.FailoverRules = nil, nil
	c := proxy.Cluster{
		Name: name, Service: b.identity(destination), Port: port, Protocol: catalog.ProtocolAuto,
		Limits: settings.Limits.Limits, Traffic: traffic.Plan{Settings: settings},
		NoMultiplex: disabled(specs.Policy.Multiplex), MultiplexSessions: enabled(specs.Policy.Multiplex),
		NoAperture: disabled(specs.Policy.Aperture),
	}
	p, ok := specs.Service.Port(port)
	if ok {
		c.Protocol, c.Upgrade = p.Protocol, p.Upgrade
	}
	denied, isDenied := r.get("denied")
	_, absent := r.get("absent")
	switch {
	case isDenied:
		c.Denied, c.Observed = reason(denied), observedIntentions(denied)
	case b.unreadable[r]: // without its route and policy, calls would reach instances that they exclude
		c.Denied = "this host's agent cannot parse the service's route or service policy"
	case !b.view.Has(r.topic):
		b.waiting(name, "waiting for the servers to send %s", destination)
	case specs.Service.Name == "" && len(specs.Route.Imports())+len(specs.Policy.Peers()) > 0:
		// It has only ever run in peer meshes, whose clusters report their own problems.
		if len(specs.Policy.RolePeers) > 0 {
			b.addMembers(&c, r, source, destination)
		}
	case specs.Service.Name == "":
		b.problems = append(b.problems, missingUpstream(name, destination, "service %s does not exist: it has not been registered"))
	case absent && specs.Route.Name == "" && len(specs.Policy.Others())+len(specs.Policy.Peers()) == 0: // otherwise, its calls may go elsewhere
		b.problems = append(b.problems, missingUpstream(name, destination, "service %s has no instances: it was removed after its last one stopped"))
	case !ok:
		b.problem(name, "service %s has no port %q; available ports: %s%s", destination, port, portNames(specs.Service), b.suggestPort(r, port))
	default:
		b.addMembers(&c, r, source, destination)

		ignored, _ := memo(b, "roster problems", r, rosterProblems)
		for _, problem := range ignored {
			b.problem(name, "%s", problem)
		}
	}
	return c
}

// addMembers makes a cluster follow its service's instances, and the holders of its roles in peer meshes.
func (b *builder) addMembers(c *proxy.Cluster, r records, source, destination catalog.Name) {
	b.members[c.Name] = memberSource{records: r, portSubset: portSubset{port: c.Port}}

	if roles := b.specs(r).Policy.Roles; len(roles) > 0 {
		c.Roles = &proxy.ClusterRoles{Source: b.identity(source), Declared: roles}
		b.rolePeers(c, r, destination, false)
	}
}

// reason returns why a source is denied outright. It is never empty.
func reason(data []byte) string {
	var d struct {
		Reason string `json:"reason"`
	}
	if err := json.Unmarshal(data, &d); err != nil || d.Reason == "" {
		return "denied by the servers"
	}
	return d.Reason
}

func portNames(s catalog.Service) string {
	if len(s.Ports) == 0 {
		return "none (it is a client-only service)"
	}
	names := make([]string, len(s.Ports))
	for i, p := range s.Ports {
		names[i] = p.Name
	}
	return strings.Join(names, ", ")
}

// endpoint returns one port of an instance. It returns false if the instance doesn't serve the port, or not over the same transport.
func endpoint(e catalog.Endpoint, port catalog.ServicePort) (proxy.Endpoint, bool) {
	i := e.Instance
	at := slices.IndexFunc(i.Ports, func(p catalog.InstancePort) bool { return p.Name == port.Name })
	if at < 0 || !cmp.Or(i.Ports[at].Protocol, port.Protocol).SameTransport(port.Protocol) {
		return proxy.Endpoint{}, false
	}
	out := proxy.Endpoint{
		Instance: i.ID, Node: i.Node, Address: i.MeshAddress, ServerName: i.Ports[at].ServerName, Zone: i.Zone, Weight: i.Weight,
		Protocol: endpointProtocol(port, i.Ports[at].Protocol),
	}
	if err := proxy.CheckServerName(out.ServerName); err != nil {
		out.ServerName = proxy.ServerName(port.Name, i.ID, i.Service, i.Ref().Namespace)
	}
	if e.Tier() == catalog.TierStale {
		out.Tier = 1
	}
	return out, true
}

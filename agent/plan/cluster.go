package plan

import (
	"cmp"
	"encoding/json"
	"slices"
	"strings"

	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
)

// cluster adds one port of a destination as a source sees it, and returns its
// name.
func (b *builder) cluster(source, destination catalog.Name, u catalog.Upstream) string {
	topic := view.Upstream(source, destination)
	service, known := b.service(topic)
	port := u.Port
	if p, ok := service.Port(port); ok {
		port = p.Name
	} else if port == "" {
		port = catalog.DefaultPort
	}
	name := source.String() + ">" + destination.String() + ":" + port
	if c, done := b.clusters[name]; done {
		c.Limits = c.Limits.Lower(u.Limits)
		b.clusters[name] = c
		return name
	}
	c := proxy.Cluster{Name: name, Service: b.identity(destination), Port: port, Protocol: catalog.ProtocolAuto, Limits: u.Limits}
	p, ok := service.Port(port)
	if ok {
		c.Protocol, c.Upgrade = p.Protocol, p.Upgrade
	}
	denied, isDenied := b.in.View.Get(topic, "denied")
	switch {
	case isDenied:
		c.Denied = reason(denied)
	case !b.in.View.Has(topic):
		b.waiting(name, "no server has told about %s yet", destination)
	case !known:
		b.problem(name, "there is no service %s: nobody has registered it", destination)
	case !ok:
		b.problem(name, "service %s has no port %q; it has %s", destination, port, portNames(service))
	default:
		c.Endpoints, c.ZoneWeight = b.endpoints(name, topic, port)
	}
	b.clusters[name] = c
	return name
}

// service returns the central spec of a topic's destination.
func (b *builder) service(topic view.Topic) (catalog.Service, bool) {
	data, ok := b.in.View.Get(topic, "service")
	if !ok {
		return catalog.Service{}, false
	}
	var s catalog.Service
	if err := json.Unmarshal(data, &s); err != nil || s.Validate() != nil {
		return catalog.Service{}, false
	}
	return s, true
}

// reason returns why a source may not send at all; it is never empty.
func reason(data []byte) string {
	var d struct {
		Reason string `json:"reason"`
	}
	if err := json.Unmarshal(data, &d); err != nil || d.Reason == "" {
		return "the servers deny it"
	}
	return d.Reason
}

func portNames(s catalog.Service) string {
	if len(s.Ports) == 0 {
		return "none: it is a pure client"
	}
	names := make([]string, len(s.Ports))
	for i, p := range s.Ports {
		names[i] = p.Name
	}
	return strings.Join(names, ", ")
}

// endpoints returns the usable instances: healthy ones in tier 0, and in tier 1 those
// whose node has lost its lease, which are used while there is no better one. It leaves
// out critical and draining instances, and those without a status. zoneWeight is the
// weight of all instances in this host's zone, usable or not.
func (b *builder) endpoints(cluster string, topic view.Topic, port string) (out []proxy.Endpoint, zoneWeight int) {
	var all []catalog.Endpoint
	for key, data := range b.in.View.Items(topic) {
		id, ok := strings.CutPrefix(key, "instance/")
		if !ok {
			continue
		}
		var e catalog.Endpoint
		if err := json.Unmarshal(data, &e.Instance); err != nil {
			b.problem(cluster, "instance %s can't be read and is not used: %v", id, err)
			continue
		}
		if err := e.Instance.Validate(); err != nil {
			b.problem(cluster, "instance %s is not used: %v", id, err)
			continue
		}
		e.Status.Health = catalog.HealthUnknown
		if status, ok := b.in.View.Get(topic, "status/"+id); ok {
			if err := json.Unmarshal(status, &e.Status); err != nil {
				e.Status = catalog.InstanceStatus{}
				b.problem(cluster, "the status of instance %s can't be read, it is not used: %v", id, err)
			}
		}
		e.Stale = b.lost(topic, e.Instance.Node)
		all = append(all, e)
	}
	for _, e := range all {
		if _, ok := endpoint(e, port); ok && b.in.Zone != "" && e.Instance.Zone == b.in.Zone {
			zoneWeight += max(e.Instance.Weight, 1)
		}
	}
	use, spare := catalog.SelectEndpoints(all)
	for _, e := range slices.Concat(use, spare) {
		if ep, ok := endpoint(e, port); ok {
			out = append(out, ep)
		}
	}
	slices.SortFunc(out, func(a, b proxy.Endpoint) int {
		return cmp.Or(cmp.Compare(a.Tier, b.Tier), cmp.Compare(a.Node, b.Node), cmp.Compare(a.Instance, b.Instance))
	})
	return out, zoneWeight
}

// lost reports whether a node has lost its lease. A node without a lease record counts as
// connected: the record is written when it connects.
func (b *builder) lost(topic view.Topic, node string) bool {
	var l catalog.Lease
	data, ok := b.in.View.Get(topic, "lease/"+node)
	return ok && json.Unmarshal(data, &l) == nil && l.Lost
}

// endpoint returns one port of an instance. An instance that was registered
// before its service got the port has none of that name.
func endpoint(e catalog.Endpoint, port string) (proxy.Endpoint, bool) {
	i := e.Instance
	at := slices.IndexFunc(i.Ports, func(p catalog.InstancePort) bool { return p.Name == port })
	if at < 0 {
		return proxy.Endpoint{}, false
	}
	out := proxy.Endpoint{
		Instance: i.ID, Node: i.Node, Address: i.MeshAddress, ServerName: i.Ports[at].ServerName, Zone: i.Zone, Weight: i.Weight,
	}
	if err := proxy.CheckServerName(out.ServerName); err != nil {
		out.ServerName = proxy.ServerName(port, i.ID, i.Service, i.Ref().Namespace)
	}
	if e.Tier() == catalog.TierStale {
		out.Tier = 1
	}
	return out, true
}

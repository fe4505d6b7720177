package plan

import (
	"cmp"
	"net"
	"strconv"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/envoylimits"
	"github.com/meshd/meshd/proxy"
)

// Place describes where an instance runs. The zero value is the host's network namespace, open to all
// of its processes unless the definition has a workload block.
type Place struct {
	// Network is the container's network; see proxy.Listener.
	Network string `json:"network,omitempty"`
	// Workload, if not nil, selects the only processes that may use the upstreams.
	Workload *proxy.Workload `json:"workload,omitempty"`
	// Egress is set if the instance is an egress gateway for the hosts in egress rules.
	Egress bool `json:"egress,omitzero"`
	// Relay, if not nil, is how the proxy reaches an external instance.
	Relay *proxy.Relay `json:"relay,omitempty"`
	// Ingress, if not nil, is the ingress gateway that the instance runs.
	Ingress *source.Ingress `json:"ingress,omitempty"`
	// ConsulName, if not empty, is the default port's proxy.Inbound.ConsulName.
	ConsulName string `json:"consul_name,omitempty"`
	// EnvoyLimits is as in source.Service.
	EnvoyLimits bool `json:"envoy_limits,omitzero"`
	// Problem explains why Workload matches no process, if that is due to a mistake.
	Problem string `json:"problem,omitempty"`
}

func (b *builder) place(d catalog.Definition) Place {
	place := b.in.Places[d.Ref().String()+"/"+d.ID]
	if place.Workload == nil && d.Workload != (catalog.Workload{}) {
		place.Workload = &proxy.Workload{}
	}
	return place
}

// inbound adds the ports of one local instance and the policy of its service.
func (b *builder) inbound(d catalog.Definition) {
	ref := d.Ref()
	for _, p := range d.Ports {
		multiplex := multiplexSetting(b, ref)
		name := proxy.ServerName(p.Name, d.ID, ref.Name, ref.Namespace)
		in := proxy.Inbound{
			ServerName: name, Service: b.identity(ref), Instance: d.ID, Port: p.Name, Protocol: b.servedProtocol(d, p),
			Local: join(d.Host(), p.Port), Outside: outside(d, p.Port), Delivery: p.Delivery, Network: b.place(d).Network, Egress: b.place(d).Egress,
			NoMultiplex: disabled(multiplex), MultiplexSessions: enabled(multiplex),
		}
		if relay := b.place(d).Relay; in.Outside != nil && relay != nil {
			in.Local, in.Outside.Relay = relay.Address, relay // never the application's own port
		}
		if !b.originateTLS(d, p.Port, &in) {
			continue
		}
		markStaged(b, d, &in)
		addLocalhostRoutes(b, d, &in)
		b.roleInbound(d, in)
		if p.Default {
			in.ConsulName = b.place(d).ConsulName
		}
		b.inbounds[name] = in
		for _, seed := range in.Seeds() {
			b.listeners[seed.Name] = seed
		}
	}
	if _, done := b.policies[ref]; len(d.Ports) > 0 && !done {
		b.policies[ref] = b.policy(ref)
	}
}

// servedProtocol returns the protocol of a local instance's port. An auto port is tcp if its service says so: callers then send HTTP
// as TCP too, and the proxy must not detect it.
func (b *builder) servedProtocol(d catalog.Definition, p catalog.DefinitionPort) catalog.Protocol {
	if p.Protocol != catalog.ProtocolAuto {
		return p.Protocol
	}

	name := p.Name
	service, _ := memo(b, "declared", d.Ref(), readDeclared)
	if _, known := service.Port(name); !known && p.Default {
		name = "" // the default port is being renamed
	}

	if declared, _ := service.Port(name); declared.Protocol == catalog.ProtocolTCP {
		return catalog.ProtocolTCP
	}

	return p.Protocol
}

// outside returns how to connect to a port of an external destination, or nil for a local application.
func outside(d catalog.Definition, port uint16) *proxy.Outside {
	if d.External == "" {
		return nil
	}
	o := &proxy.Outside{Authority: d.Authority(port)}
	if d.TLS != nil {
		o.TLS = &proxy.OutsideTLS{ServerName: cmp.Or(d.TLS.ServerName, d.External), CAFile: d.TLS.CAFile}
	}
	return o
}

// ListenerName returns the name of an upstream's listener. u must have its defaults applied.
func ListenerName(source catalog.Name, u catalog.Upstream, network string) string {
	at := listenAddress(u)
	if u.LocalAddress == catalog.DefaultAddress {
		at = strconv.Itoa(int(u.LocalPort))
	}
	if u.Protocol == catalog.ProtocolUDP {
		at += "/udp"
	}
	if network != "" {
		at += "@" + network
	}
	return "upstream/" + source.String() + "/" + catalog.WithPeer(u.Peer(), u.Ref().String()) + "/" + at
}

func listenAddress(u catalog.Upstream) string {
	if u.LocalSocket != "" {
		return proxy.UnixAddress(u.LocalSocket)
	}
	return join(u.LocalAddress, u.LocalPort)
}

// boundAt returns the key of an upstream's address in builder.bound.
func boundAt(u catalog.Upstream, network string) string {
	where := listenAddress(u) + "@" + network
	if u.Protocol == catalog.ProtocolUDP {
		where += "/udp"
	}

	return where
}

// upstream adds one listener of a local service and the cluster behind it.
func (b *builder) upstream(d catalog.Definition, u catalog.Upstream) {
	source, destination, place := d.Ref(), u.Ref(), b.place(d)
	if place.EnvoyLimits && u.Limits != (catalog.Limits{}) {
		port, _ := b.specs(records{view: b.view, topic: view.UpstreamOf(source, u)}).Service.Port(u.Port)
		u.Limits = envoylimits.Convert(u.Limits, port.Protocol)
	}
	listener := proxy.Listener{
		Name: ListenerName(source, u, place.Network), Kind: proxy.ListenUpstream,
		Address: listenAddress(u), SocketMode: u.LocalSocketMode, Source: b.identity(source), Network: place.Network,
	}
	where := boundAt(u, place.Network)
	if other, taken := b.bound[where]; !taken {
		b.bound[where] = listener.Name
		listener.Cluster = b.upstreamCluster(source, u)
	} else if other != listener.Name || b.listeners[other].Cluster != b.upstreamCluster(source, u) {
		b.problem(listener.Name, "%s is already used by %s: choose another local_port or local_socket for %s in the definition of %s/%s",
			listener.Address, proxy.Describe(other), destination.Short(), source.Short(), d.ID)
		return
	} else if listener = b.listeners[other]; (listener.Kind == proxy.ListenGuarded) != (place.Workload != nil) {
		// Instances of one service may share a listener: their calls have the same identity.
		b.problem(listener.Name, "this listener is shared by instances of %s, and only instances with a workload block can use it: add one to each instance", source.Short())
	}
	if place.Workload != nil {
		listener.Kind, listener.Workloads = proxy.ListenGuarded, append(listener.Workloads, *place.Workload)
	}
	if place.Problem != "" {
		b.problem(listener.Name, "%s", place.Problem)
	}
	if b.transport(&listener, u) {
		b.listeners[listener.Name] = listener
	} else {
		delete(b.listeners, listener.Name)
	}
}

func join(host string, port uint16) string {
	return net.JoinHostPort(host, strconv.Itoa(int(port)))
}

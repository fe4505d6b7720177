package plan

import (
	"cmp"
	"net"
	"slices"
	"strconv"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
)

// inbound adds the ports of one local instance and the policy of its service.
func (b *builder) inbound(d catalog.Definition) {
	ref := d.Ref()
	for _, p := range d.Ports {
		name := proxy.ServerName(p.Name, d.ID, ref.Name, ref.Namespace)
		b.inbounds[name] = proxy.Inbound{
			ServerName: name, Service: b.identity(ref), Instance: d.ID, Port: p.Name, Protocol: p.Protocol,
			Local: join(d.Host(), p.Port), Outside: outside(d, p.Port), Delivery: p.Delivery,
		}
	}
	if _, done := b.policies[ref]; len(d.Ports) > 0 && !done {
		b.policies[ref] = b.policy(ref)
	}
}

// outside returns how to connect to a port of a destination outside the mesh, nil for
// an application.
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

// upstream adds one listener of a local service and the cluster behind it.
func (b *builder) upstream(d catalog.Definition, u catalog.Upstream) {
	source, destination := d.Ref(), u.Ref()
	address := join(u.LocalAddress, u.LocalPort)
	at := address
	if u.LocalAddress == catalog.DefaultAddress {
		at = strconv.Itoa(int(u.LocalPort))
	}
	if u.LocalSocket != "" {
		address = proxy.UnixAddress(u.LocalSocket)
		at = address
	}
	listener := proxy.Listener{
		Name: "upstream/" + source.String() + "/" + destination.String() + "/" + at, Kind: proxy.ListenUpstream,
		Address: address, SocketMode: u.LocalSocketMode, Source: b.identity(source),
	}
	b.guard(&listener, d.Workload)
	if other, taken := b.bound[address]; taken {
		// Two instances of one service may share a listener, because the proxy can't
		// tell their connections apart.
		same := b.listeners[other].Name == listener.Name && b.listeners[other].Cluster == b.cluster(source, destination, u)
		if same && (b.listeners[other].Kind != listener.Kind || !slices.Equal(b.listeners[other].Callers, listener.Callers)) {
			b.problem(listener.Name, "two instances of %s share it, and name different workloads: write the same one in both", source.Short())
			guarded := b.listeners[other]
			guarded.Kind, guarded.Callers = proxy.ListenGuarded, nil // nobody's, rather than the wrong one's
			b.listeners[other] = guarded
			return
		}
		if !same {
			b.problem(listener.Name, "%s is taken by %s: choose another local_port or local_socket for %s in the definition of %s/%s",
				address, other, destination.Short(), source.Short(), d.ID)
		}
		return
	}
	b.bound[address] = listener.Name
	listener.Cluster = b.cluster(source, destination, u)
	b.listeners[listener.Name] = listener
}

// guard lets only the processes of a workload use a listener.
func (b *builder) guard(l *proxy.Listener, w catalog.Workload) {
	if w.User == "" {
		return
	}
	l.Kind = proxy.ListenGuarded
	if uid, ok := b.in.Users[w.User]; ok {
		l.Callers = []uint32{uid}
		return
	}
	b.problem(l.Name, "its workload is of user %s, whom this host does not have: nobody can use it", w.User)
}

func join(host string, port uint16) string {
	return net.JoinHostPort(host, strconv.Itoa(int(port)))
}

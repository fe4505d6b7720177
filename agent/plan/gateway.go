package plan

import (
	"cmp"
	"net"
	"slices"

	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/gateway"
	"github.com/meshd/meshd/proxy"
)

// gatewayLimit replaces the default per-caller concurrency limit, because an ingress gateway calls on behalf of many clients.
const gatewayLimit = 4096

// gateway adds the spec and clusters of a definition's ingress gateway, if it has one.
func (b *builder) gateway(d catalog.Definition) {
	if d.Gateway == nil {
		return
	}
	name := d.Ref()
	where, r := "gateway "+name.String(), records{view: b.view, topic: view.Gateway(name)}
	g, done := b.gateways[name.String()]
	data, exists := r.get("spec")
	err := readGateway(data, &g.Spec)
	switch {
	case done:
		b.problem(where, "instance %s is not running this gateway: only one instance per host can run it", d.ID)
	case b.place(d).Network != "":
		b.problem(where, "an ingress gateway cannot run in a container's network namespace: define it on the host")
	case !b.view.Has(r.topic):
		b.waiting(where, "waiting for the servers to send its configuration")
	case !exists:
		b.problem(where, "the gateway does not exist, or this node is not allowed to run %s: see meshctl get gateways", name.Short())
	case err != nil:
		b.problem(where, "cannot parse the gateway, so it is not serving traffic; this agent may be older than the servers: %v", err)
	default:
		g.Source = b.identity(name)
		if issuers, _ := r.get("issuers"); view.TooLarge(issuers) {
			b.problem(where, "the keys of its JWT providers exceed 1 MiB, so all tokens are rejected: split the sites across several gateways")
		} else if decodeStrictly(issuers, &g.Issuers) != nil {
			g.Issuers = nil
			b.problem(where, "cannot parse its JWT providers, so all tokens are rejected")
		}
		b.gateways[name.String()] = g
		for _, u := range g.Spec.Upstreams() {
			g.Clusters = append(g.Clusters, b.withGatewayLimit(b.gatewayCluster(r, name, u)))
			b.gateways[name.String()] = g
		}
	}
}

// gatewayCluster adds the cluster for one of a gateway's upstreams from the gateway's topic, and returns its name.
func (b *builder) gatewayCluster(r records, source catalog.Name, u catalog.Upstream) string {
	if u.Peer() != "" {
		return b.imported(r.inPeer(u.Peer(), u.Ref()), source, u)
	}
	return b.clusterFrom(r.about(u.Ref()), source, u.Ref(), u)
}

// withGatewayLimit applies gatewayLimit to a cluster, and returns its name.
func (b *builder) withGatewayLimit(name string) string {
	c := b.clusters[name]
	c.Limits.Connections, c.Limits.Requests = cmp.Or(c.Limits.Connections, gatewayLimit), cmp.Or(c.Limits.Requests, gatewayLimit)
	b.clusters[name] = c
	return name
}

func readGateway(data []byte, into *gateway.Gateway) error {
	*into = gateway.Gateway{}
	if err := decodeStrictly(data, into); err != nil {
		return err
	}
	return into.Validate()
}

// ofGateway reports whether a cluster came from an ingress gateway's topic.
func (b *builder) ofGateway(source catalog.Name, cluster string) bool {
	return slices.Contains(b.gateways[source.String()].Clusters, cluster)
}

// gatewayListeners adds the ingress gateway listeners. It runs after the other listeners, except those of mesh
// gateways, are added, because ingress gateways are configured centrally and must not take ports that the host needs.
func (b *builder) gatewayListeners(definitions []catalog.Definition) {
	done := map[catalog.Name]bool{}
	for _, d := range definitions {
		g, runs := b.gateways[d.Ref().String()]
		if d.Gateway == nil || !runs || done[d.Ref()] {
			continue
		}
		done[d.Ref()] = true
		b.listenFor(g, d.Gateway.Address, "")
	}
}

// listenFor adds those of a gateway's listeners whose ports are free.
func (b *builder) listenFor(g proxy.Gateway, address, network string) {
	for _, spec := range g.Spec.Listeners {
		l := proxy.Listener{
			Name: proxy.GatewayListener(g.Spec.Ref(), spec.Port), Kind: proxy.ListenGateway, Address: join(address, spec.Port), Source: g.Source, Network: network,
		}
		if other := b.holderOf(l.Address, network); other != "" {
			b.problem(l.Name, "%s is already used by %s: choose another port for listener %q", l.Address, proxy.Describe(other), spec.Name)
			continue
		}
		b.listeners[l.Name] = l
	}
}

// holderOf describes what the plan already has listening at an address in a network, or returns "".
func (b *builder) holderOf(address, network string) string {
	if network == "" && sharePort(address, b.in.MeshListen) {
		return "the mesh port"
	}
	var listeners []string
	var application *proxy.Inbound

	inspect := func(config *proxy.Config) {
		for i := range config.Listeners {
			if l := &config.Listeners[i]; l.Network == network && sharePort(address, l.Address) {
				listeners = append(listeners, l.Name)
			}
		}

		for i := range config.Inbounds {
			in := &config.Inbounds[i]
			if in.Network == network && in.Outside == nil && sharePort(address, in.Local) && (application == nil || in.ServerName < application.ServerName) {
				application = in
			}
		}
	}

	inspect(&proxy.Config{Listeners: sorted(b.listeners)})

	for _, s := range b.sections {
		inspect(&s.config)
	}

	switch {
	case len(listeners) > 0:
		return slices.Min(listeners)
	case application != nil:
		return "the application of " + application.Service.Name
	default:
		return ""
	}
}

func sharePort(a, b string) bool {
	hostA, portA, _ := net.SplitHostPort(a)
	hostB, portB, _ := net.SplitHostPort(b)
	everywhere := []string{"", "0.0.0.0", "::"}
	return portA == portB && (hostA == hostB || slices.Contains(everywhere, hostA) || slices.Contains(everywhere, hostB))
}

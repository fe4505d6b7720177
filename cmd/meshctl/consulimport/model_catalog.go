package consulimport

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"github.com/hashicorp/consul/api"
	"github.com/hashicorp/go-bexpr"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
)

// A member is an instance in Consul's catalog, or an example of one that could register later.
type member struct {
	key   catalog.InstanceKey
	label string
	// tags and meta are the application's own.
	tags []string
	meta map[string]string
	// entry is what subset filters read. With a sidecar, that is the sidecar's registration.
	entry     api.ServiceEntry
	upstreams []catalog.Upstream
	// listing is the application's own catalog entry, or nil if only its sidecar is registered.
	listing *api.AgentService
	// sidecarWeights are zero without a sidecar.
	sidecarWeights api.AgentWeights
	limits         []upstreamLimits

	connect  bool // it has a sidecar, or is Connect-native
	hasPort  bool
	bypassed bool // it has no sidecar, but other instances do
	// needsFile is false if the instance registers with the mesh as it did with Consul.
	needsFile bool
	example   bool
}

// readCatalog adds the instances of one host.
func (m *consulModel) readCatalog(folder string, h *host) {
	node := &api.Node{Node: cmp.Or(h.name, hostOf(folder), "host"), Meta: h.meta}
	byID, byName := map[string]*member{}, map[string]*member{}
	add := func(o consul.Object, name, id string) *member {
		instance := m.addMember(node, o, name, id)
		byID[id], byName[name] = instance, cmp.Or(byName[name], instance)
		return instance
	}

	var proxies []consul.Object
	for _, o := range slices.Concat(h.services, h.registered) {
		o = o.Anew()
		name := cmp.Or(o.Text("Name"), o.Text("Service"))
		switch kind := api.ServiceKind(o.Text("Kind")); {
		case o.Text("Service") == "consul" || o.Map("Meta")[consul.MetaSource] == consul.Source:
		case kind == api.ServiceKindConnectProxy:
			proxies = append(proxies, o)
		case kind != api.ServiceKindTypical && strings.HasPrefix(o.Text("ID"), nomadPrefix):
			m.addGap("service "+name, "Kind", consul.Difference{
				Kind: "gateway", Value: kind, Text: "calls through gateways are not compared",
				Remedy: "check the gateway's job with --nomad",
			})
		case kind != api.ServiceKindTypical: // the translator drops it
		default:
			instance := add(o, name, cmp.Or(o.Text("ID"), name))
			instance.listing = readListing(o)
			instance.hasPort = o.Has("Port", "Ports", "SocketPath")
			instance.connect = o.Object("Connect").Bool("Native")
			if sidecar := o.Object("Connect").Object("SidecarService"); sidecar.Exists() {
				m.readSidecar(instance, sidecar)
				m.readDestinationID(instance, sidecar.Object("Proxy").Text("DestinationServiceID"))
			}
		}
	}
	for _, o := range proxies {
		proxy := o.Object("Proxy")
		id, name := proxy.Text("DestinationServiceID"), proxy.Text("DestinationServiceName")
		instance := byID[id]
		if id == "" {
			instance = byName[name]
		}
		if instance == nil {
			instance = add(o, name, cmp.Or(id, name))
		}
		instance.entry.Service.Tags, instance.entry.Service.Meta = nil, nil // only a nested sidecar inherits them
		m.readSidecar(instance, o)
	}
}

func (m *consulModel) addMember(node *api.Node, o consul.Object, name, id string) *member {
	key := catalog.InstanceKey{
		Service: m.names.name(o.Text("Namespace"), name),
		Node:    m.names.label("node", node.Node),
		ID:      consul.InstanceID(id),
	}
	service := &api.AgentService{
		ID: id, Service: name, Address: o.Text("Address"), Port: o.Int("Port"), Tags: o.Texts("Tags"), Meta: o.Map("Meta"),
	}
	instance := &member{
		key: key, label: key.Node + "/" + key.ID, tags: service.Tags, meta: service.Meta,
		entry: api.ServiceEntry{Node: node, Service: service}, needsFile: !strings.HasPrefix(id, nomadPrefix),
	}
	m.members[key.Service] = append(m.members[key.Service], instance)
	return instance
}

// readDestinationID records that a nested sidecar names an instance other than the one that it is defined in.
func (m *consulModel) readDestinationID(instance *member, id string) {
	if id != "" && id != instance.listing.ID {
		m.addGap("instance "+instance.label, "DestinationServiceID", consul.Difference{
			Kind: "sidecar-destination", Value: id,
			Text:   "its sidecar names another instance, whose health the mesh doesn't follow",
			Remedy: "define the sidecar in the instance that it serves",
		})
	}
}

// moveMember makes an instance a member of its sidecar's destination.
func (m *consulModel) moveMember(instance *member, destination string) {
	from := instance.key.Service
	to := m.names.name(from.Namespace, destination)
	if to == from {
		return
	}

	m.members[from] = slices.DeleteFunc(m.members[from], func(other *member) bool { return other == instance })
	m.members[to] = append(m.members[to], instance)
	instance.key.Service = to
}

func (m *consulModel) readSidecar(instance *member, sidecar consul.Object) {
	if destination := sidecar.Object("Proxy").Text("DestinationServiceName"); destination != "" && !instance.connect {
		m.moveMember(instance, destination)
	}

	service := instance.entry.Service
	service.ID = cmp.Or(sidecar.Text("ID"), service.ID+"-sidecar-proxy")
	service.Service = cmp.Or(sidecar.Text("Name"), sidecar.Text("Service"), service.Service+"-sidecar-proxy")
	service.Port = sidecar.Int("Port")
	if sidecar.Has("Tags") {
		service.Tags = sidecar.Texts("Tags")
	}
	if sidecar.Has("Meta") {
		service.Meta = sidecar.Map("Meta")
	}

	proxy, own := sidecar.Object("Proxy"), instance.key.Service
	instance.connect, instance.sidecarWeights = true, readWeights(sidecar)
	instance.hasPort = instance.hasPort || proxy.Has("LocalServicePort", "LocalServiceSocketPath")

	where := "service " + own.Short()
	m.readEnvoySettings(own, where, proxy)
	for _, o := range proxy.Objects("Upstreams") {
		field := "upstream " + o.Text("DestinationName")
		name := m.names.name(cmp.Or(o.Text("DestinationNamespace"), own.Namespace), o.Text("DestinationName"))
		routed := len(m.routers[name])+len(m.splitters[name]) > 0
		differ := func(kind, text, remedy string) {
			m.addGap(where, field, consul.Difference{
				Kind: kind, Value: valueOf(o, ""), Text: text, Remedy: remedy,
				Unsafe: kind == "upstream-protocol", // the other upstreams get no listener
			})
		}
		peer := o.Text("DestinationPeer")
		if peer == "" && m.isRemote(o.Text("Datacenter")) {
			peer = strings.ToLower(o.Text("Datacenter"))
		}
		upstream := catalog.Upstream{Service: name.Short(), LocalPort: o.Port("LocalBindPort")}
		if peer != "" {
			upstream.Service = catalog.WithPeer(peerName(peer), upstream.Service)
		}
		m.readCall(m.federation.local, own, o)
		switch {
		case o.Text("DestinationType") == string(api.UpstreamDestTypePreparedQuery):
			differ("query-upstream", "the mesh has no prepared queries", "point the upstream at the query's service")
		case o.Elsewhere("DestinationPartition"):
			differ("remote-upstream", "the mesh has no partitions", "give the partition its own mesh, and peer with it")
		case routed && peer == "" && consul.ReadProtocol(o.Object("Config")) == catalog.ProtocolTCP:
			differ("upstream-protocol", "its protocol is tcp, so Consul skips routers and splitters that the mesh applies",
				"point the upstream at a service without a route")
		default:
			m.readLimits(instance, upstream, o.Object("Config"))
			instance.upstreams = append(instance.upstreams, upstream)
		}
	}
}

// population returns a service's instances, followed by examples of instances that could register later. Without the
// examples, any two routes to empty services or subsets would look the same.
func (m *consulModel) population(name catalog.Name) (all []*member) {
	// Sidecars call only other sidecars. If there are none, callers find the instances by DNS or through a gateway.
	anyConnect := slices.ContainsFunc(m.members[name], func(instance *member) bool { return instance.connect })
	for _, instance := range m.members[name] {
		instance = new(*instance)
		instance.bypassed = anyConnect && !instance.connect
		all = append(all, instance)
	}

	seen := map[string]bool{}
	for _, service := range append([]api.AgentService{{}}, m.resolvers[name].examples...) {
		traits := slices.Clone(service.Tags)
		for _, key := range slices.Sorted(maps.Keys(service.Meta)) {
			traits = append(traits, key+"="+service.Meta[key])
		}
		label := "new " + name.Short()
		if len(traits) > 0 {
			label += "[" + strings.Join(traits, " ") + "]"
		}
		if seen[label] {
			continue
		}
		seen[label] = true
		all = append(all, &member{
			label: label, tags: service.Tags, meta: service.Meta, hasPort: true, example: true,
			entry: api.ServiceEntry{Node: &api.Node{}, Service: &service},
		})
	}
	return all
}

// filterExamples returns a registration for each term of a filter, and for each group of terms. complete is false if
// a term tests something other than a tag or a metadata value.
func filterExamples(filter string) (examples []api.AgentService, complete bool) {
	if filter == "" {
		return nil, true
	}
	complete = true

	var visit func(tree any) api.AgentService
	visit = func(tree any) api.AgentService {
		service := api.AgentService{Meta: map[string]string{}}
		switch e := tree.(type) {
		case *bexpr.UnaryExpression:
			return visit(e.Operand)
		case *bexpr.BinaryExpression:
			for _, side := range []api.AgentService{visit(e.Left), visit(e.Right)} {
				service.Tags = append(service.Tags, side.Tags...)
				maps.Copy(service.Meta, side.Meta)
			}
		case *bexpr.MatchExpression:
			contains := e.Operator == bexpr.MatchIn || e.Operator == bexpr.MatchNotIn
			equals := e.Operator == bexpr.MatchEqual || e.Operator == bexpr.MatchNotEqual
			switch path := []string(e.Selector); {
			case contains && slices.Equal(path, []string{"Service", "Tags"}):
				service.Tags = []string{e.Value.Raw}
			case e.Value == nil && slices.Equal(path, []string{"Service", "Tags"}): // is empty, or is not empty
				service.Tags = []string{"any"}
			case contains && slices.Equal(path, []string{"Service", "Meta"}):
				service.Meta[e.Value.Raw] = "any"
			case equals && len(path) == 3 && slices.Equal(path[:2], []string{"Service", "Meta"}):
				service.Meta[path[2]] = e.Value.Raw
			default:
				complete = false
			}
		}
		examples = append(examples, service)
		return service
	}
	tree, _ := consul.ParseFilter(filter) // an invalid filter fails the import
	visit(tree)
	return examples, complete
}

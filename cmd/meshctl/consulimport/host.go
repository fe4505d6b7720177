package consulimport

import (
	"cmp"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
)

// A host is the configuration in one Consul agent's files.
type host struct {
	name string
	meta map[string]string
	// services and checks come from the agent's configuration. registered are the services that came through its API.
	services, checks, registered []consul.Object
	instances                    []*instance
	nodeChecks                   []catalog.Check
	checkSettings                hostChecks
	recursors                    []string
	// nomadServices are the services of Nomad's own agent.
	nomadServices []string
	nomadClient   bool
	// live is set if the services come from a running Consul's catalog, which doesn't say who registered them.
	live *liveNode
	// maintenance has the metadata of the instances that start in maintenance.
	maintenance map[*instance]map[string]string
	documents   []document
}

type instance struct {
	consul.Service
	from consul.Object
	// sidecars are the definitions of its sidecars, and movedChecks is the number of Checks that came from them.
	sidecars    []consul.Object
	movedChecks int
}

// listedMeta returns the instance's metadata, with the keys that make the Consul API list it as Consul did.
func (i *instance) listedMeta() map[string]string {
	d := i.Definition
	markers := map[string]string{}

	if name := i.ServedName(); name != d.Name && consul.Label(name) == d.Name {
		markers[consul.MetaName] = name
	}

	if i.Destination != "" {
		markers[consul.MetaApplication] = i.Name
	}

	if i.ID != d.Name || len(d.Checks) > 0 { // it also preserves the checks' IDs
		markers[consul.MetaID] = i.ID
	}

	if i.Address != "" && strings.TrimSuffix(i.Address, ".") != d.External {
		markers[consul.MetaAddress] = i.Address
	}

	maps.Copy(markers, i.listedNumbers())

	if len(markers) == 0 {
		return d.Meta
	}

	meta := consul.FitMeta(d.Meta, markers)
	if len(meta) < len(d.Meta)+len(markers) {
		i.from.Change("Meta", "some metadata doesn't fit, so the Consul API may list another name, ID, address, port or weight")
	}

	return meta
}

// listedNumbers returns the keys that keep the service's own port and weights in the catalog, where its sidecar has
// replaced them or the mesh can't hold them.
func (i *instance) listedNumbers() map[string]string {
	markers := map[string]string{}
	if i.from.Has("Kind") { // only its sidecar is defined
		return markers
	}

	d := i.Definition
	if port := i.from.Port("Port"); port != 0 && d.Port != 0 && port != d.Port {
		markers[consul.MetaPort] = fmt.Sprint(port)
	}

	weights, weight := readWeights(i.from), max(1, d.Weight)
	if weights.Passing != weight || weights.Warning != weight {
		markers[consul.MetaWeights] = fmt.Sprintf("%d,%d", weights.Passing, weights.Warning)
	}

	return markers
}

// A placement is an instance together with its node.
type placement struct {
	*instance
	node *api.Node
}

func (t *translator) agentConfig(d document) {
	h := t.hosts[d.folder]
	if h == nil {
		h = &host{meta: map[string]string{}, live: d.live}
		t.hosts[d.folder] = h
	}
	if d.Has("Name") { // the body of a registration
		h.registered = append(h.registered, d.Object)
		h.documents = append(h.documents, d)
		return
	}
	t.noteDefaults(d.Object)
	t.agents.read(d.Object)
	for _, entry := range d.Object.Object("config_entries").Objects("bootstrap") {
		t.entry(entry)
	}
	if name := d.Text("node_name"); name != "" && h.name != "" && name != h.name {
		h = &host{meta: map[string]string{}} // a directory with one file per host
		t.hosts[d.folder+"/"+d.name] = h
	}
	h.name = cmp.Or(d.Text("node_name"), h.name)
	h.documents = append(h.documents, d)
	h.checkSettings.read(d)
	h.readRecursors(d.Object)
	maps.Copy(h.meta, d.Map("node_meta"))
	maps.DeleteFunc(h.meta, func(key, _ string) bool { return strings.HasPrefix(key, "consul-") })
	h.services = append(h.services, slices.Concat(d.Objects("service"), d.Objects("services"))...)
	h.checks = append(h.checks, slices.Concat(d.Objects("check"), d.Objects("checks"))...)
}

// hostOf derives a host name from a directory. For example, vm-1/etc/consul.d yields vm-1.
func hostOf(folder string) string {
	for slices.Contains([]string{"consul.d", "consul", "etc", "config", "conf.d"}, filepath.Base(folder)) {
		folder = filepath.Dir(folder)
	}
	return strings.Trim(filepath.Base(folder), "/")
}

// readHosts reduces t.hosts to the hosts that have services, keyed by their name in the mesh.
func (t *translator) readHosts() {
	byName := map[string]*host{}
	for _, folder := range slices.Sorted(maps.Keys(t.hosts)) {
		h := t.hosts[folder]
		t.readHost(h)

		hasServices := len(h.instances) > 0 || h.runsNomad()
		if !hasServices && len(h.nodeChecks) == 0 {
			continue
		}

		name := t.label("node", cmp.Or(h.name, hostOf(folder), "host"))
		t.addNodeChecks(name, h.nodeChecks)

		if !hasServices { // its services may register themselves
			continue
		}
		if h.name == "" && len(h.instances) > 0 {
			h.instances[0].from.Change("", "no file in its directory sets node_name, so the node is named %s", name)
		}
		if same := byName[name]; same != nil {
			h.instances = append(same.instances, h.instances...)
			h.nomadServices, h.nomadClient = append(same.nomadServices, h.nomadServices...), h.nomadClient || same.nomadClient
		}
		byName[name] = h
	}
	t.hosts = byName
	for name, h := range byName {
		node := &api.Node{Node: cmp.Or(h.name, name), Meta: h.meta}
		for _, i := range h.instances {
			t.instances[i.Definition.Ref()] = append(t.instances[i.Definition.Ref()], placement{i, node})
		}
	}
}

// addNodeChecks adds checks to a node. As in Consul, each replaces an earlier one with the same ID.
func (t *translator) addNodeChecks(node string, checks []catalog.Check) {
	for _, c := range checks {
		others := slices.DeleteFunc(t.NodeChecks[node], func(earlier catalog.Check) bool { return earlier.Name == c.Name })
		t.NodeChecks[node] = append(others, c)
	}
}

func (t *translator) readHost(h *host) {
	var proxies []consul.Object
	byID, byName := map[string]*instance{}, map[string]*instance{} // the first instance with each ID or name
	add := func(i *instance) *instance {
		h.instances, byID[i.ID], byName[i.Name] = append(h.instances, i), cmp.Or(byID[i.ID], i), cmp.Or(byName[i.Name], i)
		return i
	}
	for n, o := range slices.Concat(h.services, h.registered) {
		skipBookkeeping(o)
		o.Object("TaggedAddresses").Skip("lan_ipv4", "wan_ipv4", "lan_ipv6", "wan_ipv6", "consul-virtual") // added by Consul itself
		switch kind := api.ServiceKind(o.Text("Kind")); {
		case o.Text("Service") == "consul":
			o.Skip(o.Keys()...)
		case strings.HasPrefix(o.Text("ID"), nomadPrefix):
			t.readScheduled(h, o)
		case kind == api.ServiceKindConnectProxy:
			proxies = append(proxies, o)
		case kind != api.ServiceKindTypical:
			o.Drop("", "gateways are not imported")
		case o.Map("Meta")[consul.MetaSource] == consul.Source:
			o.Skip(o.Keys()...)
			o.Change("", "is not imported, because the mesh exported this service to Consul")
		case h.meta["external-node"] == "true":
			o.Drop("", `external services have no agent: use catalog "consul" to sync them into the mesh`)
		case n < len(h.services):
			add(&instance{Service: consul.ReadConfiguredService(o, t.name), from: o})
		default:
			add(&instance{Service: consul.ReadService(o, t.name), from: o})
		}
	}
	for _, i := range h.instances {
		if sidecar := i.from.Object("Connect").Object("SidecarService"); sidecar.Exists() {
			i.sidecars = append(i.sidecars, sidecar)
		}
	}
	for _, o := range proxies {
		proxy := o.Object("Proxy")
		id, name := proxy.Text("DestinationServiceID"), proxy.Text("DestinationServiceName")
		i := byID[id]
		if id == "" {
			i = cmp.Or(byName[name], i)
		}
		if i == nil { // Consul needs only the proxy
			service := consul.NewObject(object{"Name": name, "ID": id, "Namespace": o.Text("Namespace")})
			i = add(&instance{Service: consul.ReadService(service, t.name), from: o})
			i.Definition.Meta, i.Definition.Tags = o.Map("Meta"), o.Texts("Tags")
		}
		o.Skip("Name", "Service", "Port", "Address", "Check", "Checks", "Tags", "Meta")
		i.ReadSidecar(o, t.name)
		i.sidecars = append(i.sidecars, o)
		i.readSidecarChecks(o)
	}
	for _, i := range h.instances {
		i.Definition.Upstreams = i.Datacenters.Resolve(i.Definition.Upstreams, t.federation.local)
	}
	h.importChecks(byID)
	h.reportUnaliasedSidecars()
	t.importHealth(h)
}

// protocol returns the protocol that Consul has configured for a service, or "".
func (t *translator) protocol(name catalog.Name) catalog.Protocol {
	return cmp.Or(consul.ReadProtocol(t.lookup(api.ServiceDefaults, name)), consul.ReadProtocol(t.lookup(api.ProxyDefaults, catalog.Name{}).Object("Config")))
}

// writeServices emits the definitions, and the nodes, services and namespaces that they need.
func (t *translator) writeServices() {
	protocols, specs := map[catalog.Name]catalog.Protocol{}, map[catalog.Name]catalog.Service{}
	protocolOf := func(name catalog.Name, own catalog.Protocol) catalog.Protocol {
		if protocols[name] == "" {
			if protocols[name] = cmp.Or(own, t.scheduledProtocols[name], t.protocol(name), catalog.ProtocolTCP); t.needHTTP[name] && !protocols[name].HTTP() {
				protocols[name] = catalog.ProtocolHTTP
				t.Notes = append(t.Notes, Note{Where: "service " + name.Short(), Effect: Changed, Text: "has HTTP rules, but no config entry declares an HTTP protocol, so its protocol was set to http"})
			}
		}
		return protocols[name]
	}
	t.protocol(catalog.Name{}) // marks proxy-defaults as read, even if there are no services
	for _, name := range slices.Sorted(maps.Keys(t.hosts)) {
		node := catalog.Node{Name: name, Labels: t.hosts[name].meta}
		if err := node.Validate(); err != nil {
			node.Labels, t.Notes = nil, append(t.Notes, Note{Where: "node " + name, Field: "node_meta", Effect: Dropped, Text: oneLine(err.Error())})
		}
		taken := claims{}
		for _, i := range t.hosts[name].instances {
			d := t.definition(i, protocolOf(i.Definition.Ref(), i.Definition.Protocol))
			if h := t.hosts[name]; h.live != nil {
				d.Meta = i.replaceableMeta(d.Meta, h.maintenance[i])
			}
			spec, known := specs[d.Ref()]
			if !known {
				spec = d.Service()
			}
			if err := cmp.Or(d.Validate(), spec.Agrees(d.Service()), taken.clash(d)); err != nil {
				i.from.Drop("", "instance %q: %s", i.ID, oneLine(err.Error()))
				continue
			}
			taken.add(d)
			if i.Destination != "" { // otherwise, the Consul API doesn't list the application's name
				node.Services = append(node.Services, consul.Name(d.Namespace, i.Name).Short())
			}
			specs[d.Ref()], t.Definitions[name], node.Services = spec, append(t.Definitions[name], d), append(node.Services, d.Ref().Short())
		}
		t.allowScheduled(t.hosts[name], &node)
		slices.Sort(node.Services)
		node.Services = slices.Compact(node.Services)
		t.emit("node", catalog.Name{Name: name}, node)
	}
	for _, name := range sortedNames(t.named) {
		spec, known := specs[name]
		if !known && (t.called[name] || t.needHTTP[name] || t.scheduled[name] && t.protocol(name) != "" || t.lookup(api.ServiceDefaults, name).Has("Protocol")) {
			spec, known = catalog.Definition{Namespace: ownNamespace(name), Name: name.Name, Port: 1, Protocol: protocolOf(name, "")}.Service(), true
		}
		if known {
			t.emit("service", name, spec)
		}
	}
	t.convertLimits(func(name catalog.Name) catalog.Protocol { return protocolOf(name, "") })
	for _, name := range t.namespaces() {
		t.emit("namespace", catalog.Name{Name: name}, catalog.Namespace{Name: name})
	}
}

// replaceableMeta returns a copy of meta with the keys that let the application register the instance again, and
// those that put it in maintenance.
func (i *instance) replaceableMeta(meta, maintenance map[string]string) map[string]string {
	markers := map[string]string{consul.MetaReplaceable: "true", consul.MetaID: i.ID}
	if i.Sidecar {
		markers[consul.MetaSidecar] = "true"
	}
	if i.ServedName() != i.Definition.Name {
		markers[consul.MetaName] = i.ServedName()
	}

	marked := consul.FitMeta(markers, maintenance, meta)
	for _, key := range slices.Sorted(maps.Keys(meta)) {
		if _, kept := marked[key]; !kept {
			i.from.Change("Meta", "key %q was dropped: it is invalid, or exceeds the limit of 64 pairs", key)
		}
	}
	return marked
}

// claims are the ports, sockets and names that a host's definitions use, keyed by Claim.At.
type claims map[string][]catalog.Claim

func (taken claims) add(d catalog.Definition) {
	for _, c := range d.Claims() {
		taken[c.At()] = append(taken[c.At()], c)
	}
}

func (taken claims) clash(d catalog.Definition) error {
	for _, c := range d.Claims() {
		for _, theirs := range taken[c.At()] {
			if err := c.Clash(theirs, "this host's files"); err != nil {
				return err
			}
		}
	}
	return nil
}

// namespaces returns the namespaces that must be created.
func (t *translator) namespaces() []string {
	all := map[string]bool{}
	for name := range t.named {
		all[name.Namespace] = true
	}
	for key := range t.rules.intentions {
		all[key.source.Namespace], all[key.destination.Namespace] = true, true
	}
	for _, rules := range t.peerRules {
		for key := range rules {
			all[key.destination.Namespace] = true
		}
	}
	for name := range t.exportedServices() {
		all[name.Namespace] = true
	}
	delete(all, "*")
	delete(all, catalog.DefaultNamespace)
	return slices.Sorted(maps.Keys(all))
}

func (t *translator) definition(i *instance, protocol catalog.Protocol) catalog.Definition {
	d := i.Definition
	if d.Protocol != "" && d.Protocol != protocol {
		i.from.Differ("", consul.Difference{
			Kind: "protocol", Value: []catalog.Protocol{d.Protocol, protocol},
			Text:   "protocol changed to " + string(protocol) + ", because all instances of a service must use the same protocol",
			Remedy: "set the protocol in the service's service-defaults instead of its sidecars",
		})
	}
	consul.SetProtocol(&d, protocol)
	if d.Tags = consul.FitTags(d.Tags); len(d.Tags) < len(i.Definition.Tags) {
		i.from.Change("Tags", "%d tags were dropped: an instance can have at most 64 tags of up to 128 characters each", len(i.Definition.Tags)-len(d.Tags))
	}
	switch {
	case i.Native:
		i.from.Differ("Connect", consul.Difference{
			Kind: "native", Text: i.Name + " is Connect-native, so it expects TLS from its callers",
			Remedy: "configure it to listen without TLS behind the host's proxy",
		})
	case !i.Sidecar && len(d.Service().Ports) > 0:
		i.from.Change("", "%s had no sidecar, so any client could call it; in the mesh, its callers need an upstream and an intention", i.Name)
	}
	d.Meta = i.listedMeta()
	for n := range d.Upstreams {
		t.federation.applyServiceDefaults(t.lookup(api.ServiceDefaults, d.Ref()), d.Namespace, t.name, &d.Upstreams[n])

		if u := &d.Upstreams[n]; d.Namespace != "" { // a bare name would look like one in the service's own namespace
			u.Service = catalog.WithPeer(u.Peer(), u.Ref().String())
		}
	}
	return d
}

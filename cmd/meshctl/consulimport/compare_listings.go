package consulimport

import (
	"cmp"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
)

// readListing returns what Consul's catalog lists for a registration.
func readListing(o consul.Object) *api.AgentService {
	name := cmp.Or(o.Text("Name"), o.Text("Service"))
	listing := &api.AgentService{
		ID: cmp.Or(o.Text("ID"), name), Service: name, Address: o.Text("Address"), Port: o.Int("Port"),
		Tags: o.Texts("Tags"), Meta: o.Map("Meta"), Weights: readWeights(o),
		TaggedAddresses: map[string]api.ServiceAddress{},
	}

	for _, port := range o.Objects("Ports") {
		listing.Ports = append(listing.Ports, api.ServicePort{Port: port.Int("Port")})
	}

	for _, tag := range []string{"lan_ipv4", "wan_ipv4", "lan_ipv6", "wan_ipv6"} {
		if tagged := o.Object("TaggedAddresses").Object(tag); tagged.Has("Address", "Port") {
			listing.TaggedAddresses[tag] = api.ServiceAddress{Address: tagged.Text("Address"), Port: tagged.Int("Port")}
		}
	}

	return listing
}

func readWeights(o consul.Object) api.AgentWeights {
	weights := o.Object("Weights")
	if !weights.Has("Passing", "Warning") {
		return api.AgentWeights{Passing: 1, Warning: 1}
	}

	read := api.AgentWeights{Passing: max(1, weights.Int("Passing")), Warning: weights.Int("Warning")}
	if !slices.ContainsFunc(weights.Keys(), func(key string) bool { return canonicalKey(key) == "warning" }) {
		read.Warning = 1
	}

	return read
}

// compareListings returns the ways in which the service files differ from Consul's catalog.
func (c *outcomeComparison) compareListings() (all []Unknown) {
	for name, members := range c.model.members {
		for _, instance := range members {
			if file, exists := c.files[instance.key]; instance.needsFile {
				all = append(all, compareListing(instance, file, exists)...)
			}
		}

		all = append(all, c.compareShares(name, members)...)
	}

	return all
}

func compareListing(instance *member, file catalog.Definition, exists bool) (all []Unknown) {
	const register = "correct the service file, or register the service through the Consul API, which lists it unchanged"

	add := func(field string, value any, text, remedy string) {
		all = append(all, unknownOf("instance "+instance.label, field, consul.Difference{
			Kind: "listing", Subject: strings.TrimSuffix(instance.label+"/"+strings.ToLower(field), "/"),
			Value: []any{instance.key.Service, value}, Text: text, Remedy: remedy,
		}))
	}
	compare := func(field string, inConsul, inMesh any) {
		if theirs, ours := fmt.Sprint(inConsul), fmt.Sprint(inMesh); theirs != ours {
			add(field, []string{theirs, ours}, oneLine(fmt.Sprintf("Consul lists %q, and the mesh %q", theirs, ours)), register)
		}
	}

	listed := instance.listing

	switch {
	case !exists:
		add("", "no file", "has no service file, so the catalog and DNS won't list it", "import again, or add its service file")
		return all
	case listed == nil:
		add("", "no service", "Consul lists only its sidecar, but the mesh also lists it in the catalog and DNS",
			"add the service's own definition to the input")

		return all
	}

	weight := max(1, file.Weight)
	weights := cmp.Or(consul.ListedOf(consul.FileListing(file)).Weights, api.AgentWeights{Passing: weight, Warning: weight})

	compare("Name", listed.Service, cmp.Or(file.Meta[consul.MetaApplication], file.Meta[consul.MetaName], file.Name))
	compare("ID", listed.ID, cmp.Or(file.Meta[consul.MetaID], file.InstanceID()))
	compare("Address", strings.TrimSuffix(listed.Address, "."), strings.TrimSuffix(listedAddress(file), "."))
	compare("Port", consulPorts(listed), meshPorts(file))
	compare("Tags", tagSet(listed.Tags), tagSet(file.Tags))
	compare("Weights", listed.Weights.Passing, weights.Passing)

	missing := maps.Clone(listed.Meta)
	maps.DeleteFunc(missing, func(key, value string) bool { return file.Meta[key] == value })

	if len(missing) > 0 { // its values may be secrets
		keys := oneLine(strings.Join(slices.Sorted(maps.Keys(missing)), ", "))
		add("Meta", missing, "the mesh doesn't list the same values for "+keys, register)
	}

	for tag, tagged := range listed.TaggedAddresses {
		compare("TaggedAddresses."+tag, tagged, api.ServiceAddress{Address: listed.Address, Port: listed.Port})
	}

	if listed.Weights.Warning != weights.Warning && canWarn(file) {
		add("Weights.Warning", listed.Weights, "the instance keeps its full weight while a check is in the warning state",
			"make its checks fail instead of warn")
	}

	return all
}

// listedAddress returns the address that the Consul API lists for a service file, or "" for the node's address.
func listedAddress(file catalog.Definition) string {
	own := file.Address
	if ip, err := netip.ParseAddr(own); err == nil && ip.IsLoopback() {
		own = ""
	}

	return cmp.Or(file.Meta[consul.MetaAddress], file.External, own)
}

func consulPorts(listed *api.AgentService) (ports []int) {
	for _, port := range listed.Ports {
		ports = append(ports, port.Port)
	}

	if len(ports) == 0 {
		return []int{listed.Port}
	}

	return ports
}

func meshPorts(file catalog.Definition) (ports []int) {
	for _, port := range file.Ports {
		ports = append(ports, int(port.Port))
	}

	if len(ports) == 0 {
		return []int{cmp.Or(consul.ListedOf(consul.FileListing(file)).Port, int(file.Port))}
	}

	return ports
}

func tagSet(tags []string) []string {
	return slices.DeleteFunc(sortedUnion(tags, nil), func(tag string) bool { return tag == "" })
}

// canWarn reports whether an instance may have a check with a warning state.
func canWarn(file catalog.Definition) bool {
	return !file.ConsulHealth || slices.ContainsFunc(file.Checks, func(check catalog.Check) bool {
		passesOrFails := check.TCP != "" || check.GRPC != ""
		return !passesOrFails || check.FailuresBeforeWarning > 0
	})
}

// compareShares compares how a service's calls are divided among its instances. Consul uses the sidecars' weights,
// which don't follow the services'.
func (c *outcomeComparison) compareShares(name catalog.Name, members []*member) []Unknown {
	var first [2]int

	weights, proportional := map[string][2]int{}, true
	stopsCalls := false // a warning weight of 0 matters even for a single instance

	for _, instance := range members {
		file, exists := c.files[instance.key]
		if !exists || !instance.hasPort || instance.sidecarWeights.Passing == 0 {
			continue
		}

		both := [2]int{instance.sidecarWeights.Passing, max(1, file.Weight)}
		first = cmp.Or(first, both)
		weights[instance.label] = both

		shrinks := instance.sidecarWeights.Warning != both[0] && canWarn(file)
		stopsCalls = stopsCalls || shrinks && instance.sidecarWeights.Warning == 0
		proportional = proportional && !shrinks && both[0]*first[1] == both[1]*first[0]
	}

	if proportional || len(weights) < 2 && !stopsCalls {
		return nil
	}

	return []Unknown{unknownOf("service "+name.Short(), "Weights", consul.Difference{
		Kind: "shares", Subject: name.Short(), Value: weights,
		Text:   "Consul divides its calls by the sidecars' weights, and the mesh by the one weight in each service file",
		Remedy: "set weight in each service file to the share that the instance should get",
	})}
}

// unmeshedServices returns the services that a sidecar calls, but that have no sidecars themselves. Calls to other
// services without sidecars go straight to the listed address, in both systems.
func (c *outcomeComparison) unmeshedServices() (all []Unknown) {
	callers := map[catalog.Name]map[catalog.Name]bool{}
	reached := map[catalog.Name][]catalog.Name{}

	for source, members := range c.model.members {
		for _, instance := range members {
			for _, upstream := range instance.upstreams {
				if upstream.Peer() != "" {
					continue
				}

				name := upstream.Ref()
				if reached[name] == nil {
					reached[name] = c.calledName(name).services
				}

				for _, service := range reached[name] {
					put(callers, service, source, true)
				}
			}
		}
	}

	for _, call := range c.model.calls {
		if local := c.model.federation.local; call.from != local && call.to == local {
			put(callers, call.destination, call.source, true)
		}
	}

	for name, sources := range callers {
		members := c.model.members[name]
		listens := slices.ContainsFunc(members, func(m *member) bool { return m.hasPort })

		if listens && !slices.ContainsFunc(members, func(m *member) bool { return m.connect }) {
			all = append(all, unknownOf("service "+name.Short(), "", consul.Difference{
				Kind: "no-sidecar", Subject: name.Short(), Value: sortedNames(sources),
				Text:   "has no sidecars, so upstreams can't reach it directly in Consul, but they can in the mesh",
				Remedy: "check that its intentions allow only the callers that should reach it",
			}))
		}
	}

	return all
}

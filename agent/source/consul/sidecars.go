package consul

import (
	"cmp"
	"fmt"
	"maps"
	"net"
	"slices"
	"strings"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/proxy"
)

// foreign reports whether an entry is well formed and was not registered by a bridge.
func foreign(e *api.ServiceEntry) bool {
	return e != nil && e.Node != nil && e.Service != nil && e.Service.Meta[consul.MetaSource] != consul.Source
}

// addSidecars imports a Connect service through its sidecars, never through the application's own port.
func (i *Importer) addSidecars(state *source.State, name string, f *followed) {
	ref := consul.Name(i.cfg.Import.Namespace, name)
	own, _, _ := net.SplitHostPort(i.address())
	scale := weightScale(f.sidecars)
	for _, e := range f.sidecars {
		if !foreign(e) || e.Service.Kind == api.ServiceKindConnectProxy && (e.Service.Proxy == nil || e.Service.Proxy.LocalServicePort == 0) {
			continue
		}
		s := translate(e, ref)
		d := &s.Definition
		address := net.JoinHostPort(d.External, fmt.Sprint(e.Service.Port))
		s.Relay = &proxy.Relay{Socket: i.cfg.Connect.Socket, Address: address, Service: name}
		d.Weight, d.Checks = max(1, int(float64(e.Service.Weights.Passing)*scale)), []catalog.Check{i.cfg.Import.reachable(address)}
		consul.SetProtocol(d, i.protocol(name))
		if err := d.Validate(); err != nil {
			state.Problems = append(state.Problems, s.Origin+": "+strings.ReplaceAll(err.Error(), "\n", "; "))
		} else if isLoopback(d.External) && !isLoopback(own) {
			state.Problems = append(state.Problems, s.Origin+": its loopback address would point to the bridge host: register it with an address that other hosts can reach")
		} else {
			state.Services = append(state.Services, s)
		}
	}
}

// addCaller gives this host the mesh identity of a Consul service that has no imported instance, but may make calls.
func (i *Importer) addCaller(state *source.State, name string, f *followed) {
	ref := consul.Name(i.cfg.Import.Namespace, name)
	d := catalog.Definition{Namespace: ref.Namespace, Name: ref.Name, ID: importedPrefix + "caller"}
	if slices.ContainsFunc(f.entries, foreign) && d.Validate() == nil {
		state.Services = append(state.Services, source.Service{Definition: d, Origin: fmt.Sprintf("Consul service %q", name), Guest: true})
	}
}

// consulName returns the name that Consul's catalog and intentions use for a mesh service. A guess could evade a deny intention,
// so it fails if there are several.
func (i *Importer) consulName(service catalog.Name) (string, error) {
	i.mu.Lock()
	defer i.mu.Unlock()
	if service != consul.Name(i.cfg.Import.Namespace, service.Name) {
		return "", fmt.Errorf("%s has no identity in Consul: it is outside the bridge's import.namespace", service.Short())
	}
	if i.listed == nil || i.intended == nil {
		return "", fmt.Errorf("cannot name %s in Consul: waiting for its services and intentions", service.Short())
	}
	found := map[string]bool{}
	for _, name := range slices.Concat(i.listed[service.Name], i.intended[service.Name]) {
		found[name] = true
	}
	names := slices.Sorted(maps.Keys(found))
	if len(names) > 1 {
		return "", fmt.Errorf("the Consul names %q all map to %s: rename all but one", names, service.Short())
	}
	return cmp.Or(strings.Join(names, ""), service.Name), nil
}

// byLabel groups Consul's names by their mesh name.
func byLabel(names []string) map[string][]string {
	all := map[string][]string{}
	slices.Sort(names)
	for _, name := range slices.Compact(names) {
		all[consul.Label(name)] = append(all[consul.Label(name)], name)
	}
	return all
}

func namesIn(intentions []*api.Intention) (names []string) {
	for _, one := range intentions {
		if one != nil {
			names = append(names, one.SourceName, one.DestinationName)
		}
	}
	return slices.DeleteFunc(names, func(name string) bool { return name == "*" })
}

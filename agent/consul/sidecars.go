package consul

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"net"
	"slices"
	"strings"
	"time"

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
		unreachable := isLoopback(d.External) && !isLoopback(own)
		listApplication(&s, f.application(e))
		consul.SetProtocol(d, i.protocol(name))
		if err := d.Validate(); err != nil {
			state.Problems = append(state.Problems, s.Origin+": "+strings.ReplaceAll(err.Error(), "\n", "; "))
		} else if unreachable {
			state.Problems = append(state.Problems, s.Origin+": its loopback address would point to the bridge host: register it with an address that other hosts can reach")
		} else {
			state.Services = append(state.Services, s)
		}
	}
}

// application returns the entry of the application behind a sidecar. The two are watched separately, so that entry can be
// missing. The sidecar's then stands in, with the application's port, because its own port accepts only other sidecars.
func (f *followed) application(sidecar *api.ServiceEntry) *api.ServiceEntry {
	for _, e := range f.entries {
		if proxy := sidecar.Service.Proxy; foreign(e) && proxy != nil && e.Node.Node == sidecar.Node.Node && e.Service.ID == proxy.DestinationServiceID {
			return e
		}
	}

	if sidecar.Service.Proxy == nil { // a Connect-native application
		return sidecar
	}

	standIn := *sidecar
	standIn.Service = new(*sidecar.Service)
	standIn.Service.Port = sidecar.Service.Proxy.LocalServicePort

	return &standIn
}

// listApplication shows an application's own address and tags to the catalog's clients, such as Traefik on a client that has moved.
func listApplication(s *source.Service, app *api.ServiceEntry) {
	if d := translate(app, s.Definition.Ref()).Definition; d.Port != 0 {
		s.Definition.External, s.Definition.Port = d.External, d.Port
	}
	if l := (catalog.Listing{Tags: app.Service.Tags}); !slices.Equal(l.Tags, s.Definition.Tags) && l.Validate() == nil {
		s.Listing = l
	}
}

// callerLinger is how long the bridge keeps the identity of a service that has left Consul's catalog. Nomad deregisters
// an allocation before it stops, and the allocation makes calls until then.
const callerLinger = 5 * time.Minute

// addCallers gives this host the mesh identities of the Consul services that have no imported instance, but may make calls.
func (i *Importer) addCallers(state *source.State) {
	present := map[catalog.Name]bool{}
	for _, s := range state.Services {
		present[s.Definition.Ref()] = true
	}
	maps.DeleteFunc(i.callers, func(_ string, c caller) bool { return time.Since(c.seen) > callerLinger })
	maps.DeleteFunc(i.remoteCallers, func(_ string, c caller) bool { return time.Since(c.seen) > remoteLinger })
	if len(i.remoteCallers) >= maxRemoteCallers {
		state.Problems = append(state.Problems, errTooManyCallers.Error())
	}
	callers := maps.Clone(i.remoteCallers)
	maps.Copy(callers, i.callers)
	for _, label := range slices.Sorted(maps.Keys(callers)) {
		ref := consul.Name(i.cfg.Import.Namespace, label)
		if d := (catalog.Definition{Namespace: ref.Namespace, Name: ref.Name, ID: consul.CallerID}); !present[ref] && d.Validate() == nil {
			state.Services = append(state.Services, source.Service{Definition: d, Origin: fmt.Sprintf("Consul service %q", callers[label].name), Guest: true})
		}
	}
}

// caller is a service that was recently in Consul's catalog, or called from another datacenter.
type caller struct {
	name string
	seen time.Time
}

// readIntentions fails if the token can't read them all, because a hidden one could deny a name that the bridge doesn't know.
func readIntentions(client *api.Client, q *api.QueryOptions) ([]*api.Intention, *api.QueryMeta, error) {
	all, meta, err := client.Connect().Intentions(q)
	if err == nil && meta.ResultsFilteredByACLs {
		err = errors.New(`the token cannot read all intentions: add service_prefix "" { policy = "read", intentions = "read" } to its policy`)
	}
	return all, meta, err
}

// consulName returns the name that Consul's catalog and intentions use for a mesh service. A guess could evade a deny intention,
// so it fails if there are several. If Consul has none, it returns spelling, which may be empty, or else the mesh name.
func (i *Importer) consulName(service catalog.Name, spelling string) (string, error) {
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
	if spelling != "" && consul.Label(spelling) != service.Name {
		spelling = ""
	}
	return cmp.Or(strings.Join(names, ""), i.callers[service.Name].name, spelling, service.Name), nil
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

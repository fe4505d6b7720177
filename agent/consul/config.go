// Package consul bridges the mesh and a Consul catalog through one host.
//
// Consul instances are imported as external destinations of this host, so intentions control access to
// them. Each exported mesh service gets a plaintext port on this host, which is registered with
// Consul. Traffic on those ports uses a single identity, so intentions control it as well.
package consul

import (
	"cmp"
	"maps"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
)

// Config is the catalog "consul" block in agent.hcl.
type Config struct {
	consul.Connection
	Import Import `json:"import,omitzero"`
	Export Export `json:"export,omitzero"`
	// Connect is nil unless the bridge exchanges calls with Consul's sidecars.
	Connect *Connect `json:"connect,omitzero"`
}

// Import selects the Consul services to import into the mesh.
type Import struct {
	// Services and Exclude are Consul service names, with "*" as a wildcard. If Services is omitted, all services are imported.
	Services []string `json:"services,omitempty"`
	Exclude  []string `json:"exclude,omitempty"`
	// Filter is a filter expression on instances, as for /v1/health/service.
	Filter string `json:"filter,omitempty"`
	// Namespace is the mesh namespace for imported services.
	Namespace string `json:"namespace,omitempty"`
	// Protocols override Consul's config entries, keyed by Consul service name.
	Protocols map[string]catalog.Protocol `json:"protocols,omitempty"`
	// CheckInterval is how often this host connects to each instance; 2 s if zero. A new instance waits for its first check.
	CheckInterval catalog.Duration `json:"check_interval,omitzero"`
}

// reachable returns this host's own check of an instance. Consul's checks run on the instance's host,
// so they pass even if the application listens only on loopback.
func (i Import) reachable(address string) catalog.Check {
	return catalog.Check{Name: "reachable", TCP: address, Interval: cmp.Or(i.CheckInterval, catalog.Duration(2*time.Second)), FailuresBeforeCritical: 2}
}

func (i Import) wants(name string) bool {
	covers := func(pattern string) bool {
		match, _ := path.Match(pattern, strings.ReplaceAll(name, "/", "-"))
		return match
	}
	// Consul's servers and sidecars don't accept calls from applications.
	return name != "consul" && !strings.HasSuffix(name, sidecarSuffix) &&
		(i.Services == nil || slices.ContainsFunc(i.Services, covers)) && !slices.ContainsFunc(i.Exclude, covers)
}

// Export selects the mesh services to export to Consul.
type Export struct {
	// Address is this host's IP address on which the services are exposed.
	Address string `json:"address,omitempty"`
	// Source is the service that represents all callers from Consul in intentions; "consul" if empty.
	Source   string     `json:"source,omitempty"`
	Services []Exported `json:"services,omitempty"`
}

// Exported is one port of a service.
type Exported struct {
	// Service, Port and LocalPort are as in a catalog.Upstream.
	Service   string `json:"service"`
	Port      string `json:"port,omitempty"`
	LocalPort uint16 `json:"local_port"`
	// Name is the service's name in Consul. It defaults to the mesh name without the namespace.
	Name string   `json:"name,omitempty"`
	Tags []string `json:"tags,omitempty"`
}

// definition returns the client whose upstreams are the exported ports.
func (e Export) definition() catalog.Definition {
	name, _ := catalog.ParseName(cmp.Or(e.Source, "consul"))
	d := catalog.Definition{Namespace: name.Namespace, Name: name.Name, ID: "consul-export"}
	for _, s := range e.Services {
		d.Upstreams = append(d.Upstreams, catalog.Upstream{Service: s.Service, Port: s.Port, LocalAddress: e.Address, LocalPort: s.LocalPort})
	}
	return d
}

// Validate reports every problem as catalog.FieldErrors.
func (c Config) Validate() error {
	var p catalog.Problems
	for _, e := range catalog.FieldErrors(c.Connection.Validate()) {
		p.Add(e.Field, "%s", e.Problem)
	}
	for _, pattern := range slices.Concat(c.Import.Services, c.Import.Exclude) {
		if _, err := path.Match(pattern, ""); err != nil || pattern == "" {
			p.Add("import", "invalid pattern %q: expected a service name, with * as a wildcard", pattern)
		}
	}
	_, err := consul.Filter[*api.ServiceEntry](c.Import.Filter)
	p.Under("import.filter", err)
	p.Under("import.namespace", catalog.CheckLabel(cmp.Or(c.Import.Namespace, catalog.DefaultNamespace)))
	for _, name := range slices.Sorted(maps.Keys(c.Import.Protocols)) {
		if !slices.Contains(catalog.Protocols(), c.Import.Protocols[name]) {
			p.Add("import.protocols."+name, "must be one of %v", catalog.Protocols())
		}
	}
	for _, e := range catalog.FieldErrors(c.Import.reachable(consul.DefaultAddress).Validate()) {
		p.Add("import.check_interval", "%s", e.Problem)
	}
	if len(c.Export.Services) > 0 && c.Export.Address == "" {
		p.Add("export.address", "missing: specify an IP address of this host that Consul services can reach")
	}
	if _, err := catalog.ParseName(cmp.Or(c.Export.Source, "consul")); err != nil {
		p.Under("export.source", err)
		return p.Err()
	}
	ours := strings.NewReplacer("upstreams", "services")
	for _, e := range catalog.FieldErrors(c.Export.definition().Validate()) {
		if e.Field == "upstreams[0].local_address" {
			p.Add("export.address", "%s", e.Problem)
		} else if !strings.HasSuffix(e.Field, ".local_address") {
			p.Add("export."+ours.Replace(e.Field), "%s", ours.Replace(e.Problem))
		}
	}
	return p.Err()
}

package source

import (
	"cmp"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
)

// Registration is a service as it was registered through the Consul API.
type Registration struct {
	// Definition has none of the settings that the service inherits from a file.
	Definition catalog.Definition
	// Sidecar is set if the registration includes its own sidecar.
	Sidecar bool
	// LostDatacenters is set if an older agent stored the registration without its upstreams' datacenters.
	LostDatacenters bool
}

// marked reports whether s comes from a file that was imported from a live catalog.
func (s Service) marked() bool {
	return s.Lasting && s.Definition.Meta[consul.MetaReplaceable] == "true"
}

// replaceable reports whether s comes from a file that yields to a registration. An API token must not be able to lift
// a restriction that the host's administrator set, or to remove something that only a file can define.
func (s Service) replaceable() bool {
	d := s.Definition
	restricted := d.Workload != catalog.Workload{} || d.Protect || d.Adoptable || d.TLS != nil || len(d.EgressPorts) > 0
	needsFile := d.Certificate != nil || d.ForwardProxy != nil || d.Gateway != nil || d.MeshGateway != nil

	return s.marked() && !restricted && !needsFile
}

// Replaces reports whether s is a registration that takes over from a service in a file.
func (s Service) Replaces(file Service) bool {
	return s.Registration != nil && !s.Foreign() && file.replaceable() && Key(s.Definition) == Key(file.Definition)
}

// locksOutRegistration reports whether c comes from an imported file that has a workload block. The file then wins over a
// registration of the same instance, even if that came first.
func (c *candidate) locksOutRegistration() bool {
	return c.version.marked && c.Definition.Workload != catalog.Workload{}
}

// inherit returns a registration with the sidecar settings of the file that it replaces. In Consul, a sidecar can be
// registered separately, in which case the application's registration says nothing about it.
func (s Service) inherit(file catalog.Definition) Service {
	d := &s.Definition

	if file.Meta[consul.MetaSidecar] == "true" && !s.Registration.Sidecar {
		d.Address, d.External = file.Address, file.External
		d.Port, d.Ports, d.Protocol = file.Port, file.Ports, file.Protocol
	}

	d.Upstreams = slices.Clone(d.Upstreams)

	for _, imported := range file.Upstreams {
		at := slices.IndexFunc(d.Upstreams, func(own catalog.Upstream) bool { return sameListener(own, imported) })
		if at < 0 {
			d.Upstreams = append(d.Upstreams, imported)
			continue
		}

		own := &d.Upstreams[at]
		if own.Ref() != imported.Ref() {
			continue
		}

		// The importer takes these from service-defaults, which a registration doesn't repeat.
		own.Limits = cmp.Or(own.Limits, imported.Limits)
		own.Timeouts = cmp.Or(own.Timeouts, imported.Timeouts)

		// The importer knew that this is another datacenter, even if the agent doesn't.
		if own.Peer() == "" && imported.Peer() == consul.UpstreamPeer(s.Datacenters.Of(*own), "", "") {
			own.Service = catalog.WithPeer(imported.Peer(), own.Service)
		}
	}

	return s
}

func sameListener(a, b catalog.Upstream) bool {
	return a.LocalPort == b.LocalPort && a.LocalSocket == b.LocalSocket && a.Protocol.SameTransport(b.Protocol) &&
		cmp.Or(a.LocalAddress, catalog.DefaultAddress) == cmp.Or(b.LocalAddress, catalog.DefaultAddress)
}

// upstreamsOnly returns what remains of a retired service while it isn't registered. An application may need its
// upstreams in order to start, and registers only afterward.
func (s Service) upstreamsOnly() Service {
	d := s.Definition

	s.Guest, s.Drain = true, true
	s.Definition = catalog.Definition{
		Namespace: d.Namespace, Name: d.Name, ID: d.ID, Upstreams: d.Upstreams,
		Meta: map[string]string{consul.MetaReplaceable: "true", consul.MetaDeregistered: "true"},
	}

	return s
}

// invalidInheritance returns why a registration can't be combined with its file's settings, or "".
func (c *candidate) invalidInheritance() string {
	if c.replaces == "" {
		return ""
	}

	d := c.Definition
	d.Checks = nil // a registration's checks have higher limits, and aren't inherited

	if err := d.Validate(); err != nil {
		return "cannot keep the settings of " + c.replaces + ": " + err.Error()
	}

	return ""
}

// resolveReplacements pairs registrations with the files that they replace, and reduces retired services to their
// upstreams. It also returns the replaceable services.
func resolveReplacements(all []*candidate, retired *retiredSet) (resolved []*candidate, files []catalog.Definition) {
	if !slices.ContainsFunc(all, func(c *candidate) bool { return c.version.marked }) {
		return all, nil
	}

	registered := map[string]*candidate{}

	for _, c := range all {
		if c.Registration != nil {
			registered[c.version.key] = c
		}
	}

	for _, c := range all {
		replaceable := c.version.marked && c.replaceable()
		if replaceable {
			retired.addIfDeregistered(c.Definition)
		}

		if c.version.marked && retired.has(c.version.key) {
			c.edit().Definition.Tags = nil // they stay out of date, even if an edit has put the file back in control
		}

		if !replaceable {
			resolved = append(resolved, c)
			continue
		}

		files = append(files, c.Definition)
		remainder := remainderOf(c, retired)

		if successor := registered[c.version.key]; successor != nil && successor.Replaces(*c.Service) {
			successor.replaces = c.Origin
			successor.fallback = remainder

			// An error in the file must not take the registration down.
			asRegistered := *successor
			successor.Service = new(successor.inherit(c.Definition))
			successor.fallback = &asRegistered
		} else if remainder != nil {
			resolved = append(resolved, remainder)
		}
	}

	return resolved, files
}

// remainderOf returns the part of a replaceable service that applies without a registration, or nil.
func remainderOf(file *candidate, retired *retiredSet) *candidate {
	switch {
	case !retired.has(file.version.key):
		return file
	case len(file.Definition.Upstreams) > 0:
		return &candidate{Service: new(file.upstreamsOnly()), version: file.version, source: file.source}
	default:
		return nil
	}
}

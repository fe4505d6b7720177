package consulimport

import (
	"cmp"
	"regexp"
	"slices"
	"strings"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/internal/platform/consul"
)

// An Unknown is a named difference: something that changes, or can change, what callers see.
type Unknown struct {
	// Name is what a user passes to Verify to accept the difference.
	Name   string `json:"name"`
	Where  string `json:"where"`
	Field  string `json:"field,omitempty"`
	Text   string `json:"text"`
	Remedy string `json:"remedy"`
	// DroppedAuthorization is true if the setting authorizes calls in Consul, and nothing replaces it in the mesh.
	DroppedAuthorization bool `json:"dropped_authorization"`
	// Unsafe is as consul.Difference.Unsafe.
	Unsafe bool `json:"unsafe,omitzero"`
}

// A gap is an Unknown in Consul's configuration.
type gap struct {
	Unknown
	// authorizes is the service whose external authorizer would replace the setting, or nil. The zero name means all.
	authorizes *catalog.Name
	// replaced is the difference that remains if there is such an authorizer.
	replaced Unknown
}

const (
	remoteCalls  = "Consul sends some of its calls to another datacenter, partition or peer in a way that the mesh can't"
	remoteRemedy = "fail over only from local instances, and only to the same service and subset"
)

// unknownOf names a difference. Without a subject of its own, it gets one from where and field.
func unknownOf(where, field string, d consul.Difference) Unknown {
	d.Subject = cmp.Or(d.Subject, strings.Join(strings.Fields(where+" "+field), "/"))

	return Unknown{Name: d.Name(), Where: where, Field: field, Text: d.Text, Remedy: d.Remedy, Unsafe: d.Unsafe}
}

func (m *consulModel) addGap(where, field string, d consul.Difference) {
	m.gaps = append(m.gaps, gap{Unknown: unknownOf(where, field, d)})
}

// authorizationFilter matches the names of Envoy's filters that authorize calls.
var authorizationFilter = regexp.MustCompile(`ext_authz|rbac|jwt_authn|oauth2|basic_auth|api_key_auth`)

// readEnvoySettings records the extensions and escape hatches in a config entry or in a sidecar's proxy block.
func (m *consulModel) readEnvoySettings(service catalog.Name, where string, o consul.Object) {
	// Only the calls that a service receives can be denied, so any other setting is unsafe.
	add := func(field, what string, value any, authorizes, inbound bool) {
		g := gap{Unknown: unknownOf(where, field, consul.Difference{
			Kind: "envoy", Value: value, Text: what + " was dropped, and may deny or reroute calls", Remedy: rebuildRemedy,
			Unsafe: true,
		})}

		if authorizes {
			g.Unknown = unknownOf(where, field, consul.Difference{
				Kind: "authorization", Value: value, Text: what + " authorizes calls, and nothing replaces it in the mesh",
				Remedy: "add an external authorizer as described in docs/reference/authorizers.md",
				Unsafe: !inbound,
			})
			g.replaced = unknownOf(where, field, consul.Difference{
				Kind: "authorizer", Value: value,
				Text:   "the mesh has an external authorizer instead, but their decisions are not compared",
				Remedy: "test that it denies the same calls",
			})
			g.DroppedAuthorization = true
		}

		if authorizes && inbound {
			g.authorizes = &service
		}

		m.gaps = append(m.gaps, g)
	}

	for _, extension := range o.Objects("EnvoyExtensions") {
		name := extension.Text("Name")
		if name == api.BuiltinOTELAccessLoggingExtension {
			continue
		}

		inbound := cmp.Or(extension.Object("Arguments").Text("ListenerType"), "inbound") == "inbound"
		add("EnvoyExtensions", "the extension "+oneLine(name), valueOf(extension, ""), name == api.BuiltinExtAuthzExtension, inbound)
	}

	upstreams := o.Object("UpstreamConfig")
	configs := append(upstreams.Objects("Overrides"), upstreams.Object("Defaults"), o.Object("Config"))

	for _, upstream := range o.Objects("Upstreams") {
		configs = append(configs, upstream.Object("Config"))
	}

	for _, config := range configs {
		for _, hatch := range consul.EscapeHatches() {
			if config.Has(hatch) {
				authorizes := authorizationFilter.MatchString(config.Text(hatch))
				add(hatch, "the escape hatch", valueOf(config, ""), authorizes, hatch == consul.PublicListenerHatch)
			}
		}
	}
}

// unknowns returns the differences other than those between sample calls, sorted.
func (c *outcomeComparison) unknowns(specs []any) []Unknown {
	all := slices.Concat([]Unknown{}, c.unknown, c.compareListings(), c.unmeshedServices(), c.unlistedServices(),
		c.remoteRouting())

	for _, g := range c.model.gaps {
		if g.authorizes != nil && c.hasAuthorizer(*g.authorizes) {
			g.Unknown = g.replaced
		}
		all = append(all, g.Unknown)
	}
	all = append(all, c.tokenRequirements()...)

	registered := map[catalog.InstanceKey]bool{}
	for _, members := range c.model.members {
		for _, instance := range members {
			registered[instance.key] = true
		}
	}
	for key := range c.files {
		if !registered[key] {
			all = append(all, unknownOf("node "+key.Node, "service "+key.Service.Short(), consul.Difference{
				Kind: "not-in-consul", Subject: key.Node + "/" + key.ID, Value: key.Service,
				Text:   "is not in Consul's catalog: it may have moved already",
				Remedy: "delete the service file if the instance is gone, or verify only the mesh directory",
			}))
		}
	}
	for _, spec := range specs {
		where, fields := runtimeSettings(spec)
		for field, isSet := range fields {
			if isSet {
				all = append(all, unknownOf(where, field, consul.Difference{
					Kind: "run-time", Value: spec, Text: "its effect in the mesh is known only at run time",
					Remedy: "test it in the mesh, or remove it until the migration is over",
				}))
			}
		}
	}

	slices.SortFunc(all, func(a, b Unknown) int {
		return cmp.Or(cmp.Compare(a.Where, b.Where), cmp.Compare(a.Field, b.Field), cmp.Compare(a.Text, b.Text),
			cmp.Compare(a.Name, b.Name))
	})
	return slices.Compact(all)
}

// tokenRequirements returns a difference for each destination whose intentions require a JWT.
func (c *outcomeComparison) tokenRequirements() (all []Unknown) {
	required := map[catalog.Name]map[string]any{} // by destination and source
	for key, i := range c.consul.intentions {
		if i.jwt || slices.ContainsFunc(i.permissions, func(p permission) bool { return p.jwt }) {
			put(required, key.destination, key.source.String(), any([]any{valueOf(i.entry, "JWT"), valueOf(i.from, "Permissions")}))
		}
	}

	for destination, requirements := range required {
		all = append(all, unknownOf(api.ServiceIntentions+"/"+destination.Short(), "JWT", consul.Difference{
			Kind: "jwt", Value: []any{requirements, c.model.providers}, Text: "providers and claims are not compared",
			Remedy: "test the imported jwt_provider and intentions with your own tokens",
		}))
	}

	return all
}

// runtimeSettings reports which of the settings that Verify can't evaluate a manifest has.
func runtimeSettings(spec any) (where string, fields map[string]bool) {
	switch s := spec.(type) {
	case traffic.ServicePolicy:
		return "service_policy " + s.Ref().Short(), map[string]bool{
			"ext_authz": s.ExtAuthz != nil, "filters": len(s.Filters) > 0, "roles": len(s.Roles) > 0,
			"peer_failover": shiftsEarly(s),
		}
	case traffic.Route:
		return "route " + s.Ref().Short(), map[string]bool{
			"override_from": len(s.OverrideFrom) > 0,
			"fault":         slices.ContainsFunc(s.Rules, func(r traffic.Rule) bool { return r.Fault != nil }),
			"mirror":        slices.ContainsFunc(s.Rules, func(r traffic.Rule) bool { return r.Mirror != nil }),
		}
	case traffic.Rollout:
		return "rollout " + s.Ref().Short(), map[string]bool{"": true}
	default:
		return "", nil
	}
}

// hasAuthorizer reports whether the manifests give a service an external authorizer. For the zero name, every service
// that can receive calls needs one.
func (c *outcomeComparison) hasAuthorizer(service catalog.Name) bool {
	if !service.IsZero() {
		return c.specs[service].Policy.ExtAuthz != nil
	}
	found := false
	for _, name := range c.names {
		receives := slices.ContainsFunc(c.model.members[name], func(m *member) bool { return m.connect && m.hasPort })
		if len(c.model.members) == 0 { // the input has no catalog
			receives = name.Name != Other
		}
		if receives && !c.hasAuthorizer(name) {
			return false
		}
		found = found || receives
	}
	return found
}

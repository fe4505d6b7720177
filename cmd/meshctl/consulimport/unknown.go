package consulimport

import (
	"cmp"
	"path"
	"regexp"
	"slices"
	"strings"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/internal/platform/consul"
)

// An Unknown is a setting that can change the outcome of calls, but that Verify can't evaluate.
type Unknown struct {
	// Name is the name of its consul.Difference.
	Name   string `json:"name"`
	Where  string `json:"where"`
	Field  string `json:"field,omitempty"`
	Text   string `json:"text"`
	Remedy string `json:"remedy"`
	// DroppedAuthorization is true if the setting authorizes calls in Consul, and nothing replaces it in the mesh.
	DroppedAuthorization bool `json:"dropped_authorization"`
}

// A gap is an Unknown in Consul's configuration.
type gap struct {
	Unknown
	// authorizes is the service whose external authorizer would replace the setting, or nil. The zero name means all.
	authorizes *catalog.Name
}

const remoteCalls = "calls to other datacenters, partitions and peers are not compared"

func (m *consulModel) addGap(where, field, text string) {
	m.gaps = append(m.gaps, gap{Unknown: Unknown{Where: where, Field: field, Text: text}})
}

// authorizationFilter matches the names of Envoy's filters that authorize calls.
var authorizationFilter = regexp.MustCompile(`ext_authz|rbac|jwt_authn|oauth2|basic_auth|api_key_auth`)

// escapeHatches returns the settings that replace parts of the configuration that Consul generates for Envoy.
func escapeHatches() []string {
	return []string{
		"envoy_public_listener_json", "envoy_listener_json", "envoy_cluster_json", "envoy_local_cluster_json",
		"envoy_bootstrap_json_tpl", "envoy_extra_static_listeners_json",
	}
}

// readEnvoySettings records the extensions and escape hatches in a config entry or in a sidecar's proxy block.
func (m *consulModel) readEnvoySettings(service catalog.Name, where string, o consul.Object) {
	add := func(field, what string, authorizes bool) {
		g := gap{Unknown: Unknown{Where: where, Field: field, Text: what + " was dropped, and may deny or reroute calls"}}
		if authorizes {
			g.Text = what + " was dropped, so the mesh allows the calls that it denies"
			g.DroppedAuthorization, g.authorizes = true, &service
		}
		m.gaps = append(m.gaps, g)
	}
	for _, extension := range o.Objects("EnvoyExtensions") {
		if name := extension.Text("Name"); name != api.BuiltinOTELAccessLoggingExtension {
			add("EnvoyExtensions", "the extension "+oneLine(name), name == api.BuiltinExtAuthzExtension)
		}
	}

	upstreams := o.Object("UpstreamConfig")
	configs := append(upstreams.Objects("Overrides"), upstreams.Object("Defaults"), o.Object("Config"))
	for _, upstream := range o.Objects("Upstreams") {
		configs = append(configs, upstream.Object("Config"))
	}
	for _, config := range configs {
		for _, hatch := range escapeHatches() {
			if config.Has(hatch) {
				add(hatch, "the escape hatch", authorizationFilter.MatchString(config.Text(hatch)))
			}
		}
	}
}

// affectsOutcomes reports whether a config entry's field, given as a path, could change whether a call is allowed or
// where it goes. A field that a later Consul version adds is assumed to.
func affectsOutcomes(field string) bool {
	for segment := range strings.SplitSeq(strings.ToLower(strings.ReplaceAll(field, "_", "")), ".") {
		segment, _, _ = strings.Cut(segment, "[")
		switch segment {
		case "meta", "namespace", "accesslogs", "meshgateway", "loadbalancer", "responseheaders", "passivehealthcheck",
			"limits", "connecttimeoutms", "maxinboundconnections", "balanceinboundconnections",
			"balanceoutboundconnections", "localconnecttimeoutms", "localrequesttimeoutms":
			return false
		case "config", "envoyextensions", "envoylistenerjson", "envoyclusterjson": // see readEnvoySettings
			return false
		}
	}
	return true
}

// wholeCheck matches the path of a health check, but not the paths of its fields.
var wholeCheck = regexp.MustCompile(`(?i)(^|\.)checks?(\[\d+\]| .*)?$`)

// readDropped records the health checks and the parts of config entries that the translator dropped from a document.
func (m *consulModel) readDropped(d document) {
	kind := d.Anew().Text("Kind")
	if d.Has("apiVersion") && kind == "ServiceIntentions" {
		m.gaps = append(m.gaps, gap{Unknown: Unknown{
			Where: d.where, Text: "intentions in Kubernetes resources were dropped", DroppedAuthorization: true,
		}})
		return
	}
	if kind == api.RateLimitIPConfig || kind == api.RateLimit { // they limit calls to Consul's own servers
		return
	}

	isEntry := kind != "" && !d.Has("Port", "Proxy") || d.Has("SourceName") ||
		d.Anew().Object("Service").Has("Service") // a prepared query, or a registration without an agent
	fields := d.Unread()
	for _, note := range d.Notes() {
		if note.Dropped {
			fields = append(fields, note.Field)
		}
		if note.Dropped && !isEntry && wholeCheck.MatchString(note.Field) {
			m.addGap(d.where, note.Field, "was dropped, so unhealthy instances may receive calls")
		}
	}
	for _, field := range fields {
		if (isEntry || strings.HasPrefix(field, "config_entries.")) && affectsOutcomes(field) {
			m.addGap(d.where, field, "was dropped, and may affect calls")
		}
	}
}

// readSkipped records the parts of the input that weren't read, other than ACLs, checks, documentation and keys.
func (m *consulModel) readSkipped(notes []Note) {
	for _, note := range notes {
		unrelated := note.Where == "acl" || strings.HasPrefix(note.Where, "node/") ||
			slices.Contains([]string{".md", ".txt", ".pem", ".crt", ".key", ".env"}, path.Ext(note.Where))
		if note.Effect == Dropped && !unrelated {
			m.addGap(note.Where, note.Field, "was not imported, and may affect calls")
		}
	}
}

// unknowns returns the settings of both systems that can't be evaluated, sorted.
func (c *outcomeComparison) unknowns(specs []any) []Unknown {
	all := append([]Unknown{}, c.unknown...)
	add := func(where, field, text string) { all = append(all, Unknown{Where: where, Field: field, Text: text}) }

	for _, g := range c.model.gaps {
		if g.authorizes != nil && c.hasAuthorizer(*g.authorizes) {
			g.DroppedAuthorization = false
			g.Text = "the mesh has an external authorizer instead, but their decisions are not compared"
		}
		all = append(all, g.Unknown)
	}
	for key, i := range c.consul.intentions {
		if i.jwt || slices.ContainsFunc(i.permissions, func(p permission) bool { return p.jwt }) {
			add(api.ServiceIntentions+"/"+key.destination.Short(), "JWT", "providers and claims are not compared")
		}
	}

	registered := map[catalog.InstanceKey]bool{}
	for name, members := range c.model.members {
		for _, instance := range members {
			registered[instance.key] = true
			if instance.hasPort && !instance.connect {
				add("service "+name.Short(), "", "has instances without a sidecar, where Consul enforces no intentions")
			}
		}
	}
	for key := range c.files {
		if !registered[key] {
			add("node "+key.Node, "service "+key.Service.Short(), "is not in Consul's catalog: it may have moved already")
		}
	}
	for _, spec := range specs {
		where, fields := runtimeSettings(spec)
		for field, isSet := range fields {
			if isSet {
				add(where, field, "its effect in the mesh is known only at run time")
			}
		}
	}

	slices.SortFunc(all, func(a, b Unknown) int {
		return cmp.Or(cmp.Compare(a.Where, b.Where), cmp.Compare(a.Field, b.Field), cmp.Compare(a.Text, b.Text))
	})
	return slices.Compact(all)
}

// runtimeSettings reports which of the settings that Verify can't evaluate a manifest has.
func runtimeSettings(spec any) (where string, fields map[string]bool) {
	switch s := spec.(type) {
	case traffic.ServicePolicy:
		return "service_policy " + s.Ref().Short(), map[string]bool{
			"ext_authz": s.ExtAuthz != nil, "filters": len(s.Filters) > 0, "roles": len(s.Roles) > 0,
			"peer_failover": len(s.Peers()) > 0,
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

package nomad

import (
	"cmp"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/internal/platform/envoylimits"
)

// Severity is how a job setting affects whether the job runs unchanged.
type Severity string

const (
	// Unsupported means that the job must be changed. The agent refuses to serve a sidecar or gateway with such a setting.
	Unsupported Severity = "unsupported"
	// Differs means that the job runs, but the setting has no effect or a different one.
	Differs Severity = "differs"
	// Needs means that the job runs unchanged once something else is set up.
	Needs Severity = "needs"
)

// SettingNative is the Setting of the finding for a Connect-native service.
const SettingNative = "connect.native"

// SettingDatacenter is the Setting of the finding for an upstream that specifies a datacenter.
const SettingDatacenter = "upstreams.datacenter"

// A Finding is a job setting that meshd doesn't support, or that behaves differently than with Consul.
type Finding struct {
	Severity Severity `json:"severity"`
	Group    string   `json:"group"`
	Service  string   `json:"service"`
	// Setting is the name in the job file, such as "upstreams.destination_peer".
	Setting string `json:"setting"`
	// Text says what happens and what to do.
	Text string `json:"text"`
	// Value is the setting's value, if the agent expands variables in it and accepts some values.
	Value string `json:"-"`
}

// HasVariable reports whether the finding could disappear once the job's variables are expanded.
func (f Finding) HasVariable() bool { return strings.Contains(f.Value, "${") }

// String returns the setting and the text.
func (f Finding) String() string { return f.Setting + ": " + f.Text }

// Target describes the agent that a job would run on. The zero value means that it is unknown.
type Target struct {
	// Datacenter is the agent's consul_api.datacenter.
	Datacenter string
}

// Review lists the Connect settings of a job that are unsupported or behave differently, in the job's order.
func (j Job) Review(t Target) (all []Finding) {
	for _, g := range j.TaskGroups {
		all = append(all, g.Review(t)...)
	}
	return all
}

// Review is like Job.Review for one group.
func (g Group) Review(t Target) (all []Finding) {
	services := slices.Clone(g.Services)
	for _, task := range g.Tasks {
		services = append(services, task.Services...)
	}
	for _, s := range services {
		all = append(all, g.ReviewService(s, t)...)
	}
	return all
}

// ReviewService is like Job.Review for one of the group's services.
func (g Group) ReviewService(s Service, t Target) []Finding {
	r := &review{group: g, service: s, target: t}
	if s.Connect.Native {
		r.unsupported(SettingNative, "Connect-native applications other than Traefik cannot use the mesh: use sidecar_service with upstreams instead")
	}
	if s.Proxied() {
		r.placement()
		r.sidecarTask()
		r.checks()
	}
	if sidecar := s.Connect.SidecarService; sidecar != nil {
		r.sidecar(sidecar)
	}
	if gateway := s.Connect.Gateway; gateway != nil {
		r.gateway(gateway)
	}
	return r.findings
}

// review collects the findings for one service.
type review struct {
	group    Group
	service  Service
	target   Target
	findings []Finding
}

func (r *review) add(severity Severity, setting, text string) {
	r.findings = append(r.findings, Finding{Severity: severity, Group: r.group.Name, Service: r.service.Name, Setting: setting, Text: text})
}

func (r *review) unsupported(setting, format string, args ...any) {
	r.add(Unsupported, setting, fmt.Sprintf(format, args...))
}

func (r *review) differs(setting, format string, args ...any) {
	r.add(Differs, setting, fmt.Sprintf(format, args...))
}

// causedBy records the value that the latest finding is about.
func (r *review) causedBy(value string) { r.findings[len(r.findings)-1].Value = value }

func (r *review) placement() {
	if partition := r.group.Consul.Partition; cmp.Or(partition, "default") != "default" {
		r.unsupported("consul.partition", "admin partitions such as %q are not supported: remove the setting", partition)
	}
}

func (r *review) checks() {
	if address := r.service.Address; address != "" && len(r.service.Checks) > 0 {
		r.differs("service.address", "checks connect to the allocation instead of %s", address)
	}
}

// sidecarTask rejects overrides that would start a real Envoy, which would get no configuration.
func (r *review) sidecarTask() {
	task := r.service.Connect.SidecarTask
	if task == nil {
		return
	}
	const fix = "the host's proxy replaces Envoy, so remove the setting"
	if driver := cmp.Or(task.Driver, "docker"); driver != "docker" && driver != "podman" {
		r.unsupported("sidecar_task.driver", "driver %q would run its own proxy: %s", driver, fix)
		r.causedBy(driver)
		return
	}
	if image, set := task.Config["image"]; set && image != "${meta.connect.sidecar_image}" && image != "${meta.connect.gateway_image}" {
		r.unsupported("sidecar_task.config.image", "image %q would run its own proxy: %s", fmt.Sprint(image), fix)
	}
	for _, key := range []string{"command", "entrypoint"} {
		if task.Config[key] != nil {
			r.unsupported("sidecar_task.config."+key, "the sidecar image has no programs to run: %s", fix)
		}
	}
}

func (r *review) sidecar(s *SidecarService) {
	if len(s.Tags) > 0 && !slices.Equal(s.Tags, r.service.Tags) {
		r.differs("sidecar_service.tags", "the catalog has no separate sidecar service: move the tags that clients need to the service")
	}
	if len(s.Meta) > 0 && !maps.Equal(s.Meta, r.service.Meta) {
		r.differs("sidecar_service.meta", "the catalog has no separate sidecar service: move the metadata that clients need to the service")
	}
	if address := s.Proxy.LocalServiceAddress; !parseAddress(address).IsLoopback() {
		r.unsupported("proxy.local_service_address", "%q is not a loopback address: have the application listen on 127.0.0.1, and remove the setting", address)
		r.causedBy(address)
	}
	r.config("proxy.config", s.Proxy.Config, "protocol")
	r.protocol("proxy.config.protocol", s.Proxy.Config)
	for _, u := range s.Proxy.Upstreams {
		r.upstream(u)
	}
	if t := s.Proxy.TransparentProxy; t != nil {
		r.transparentProxy(t)
	}
}

func (r *review) upstream(u Upstream) {
	name := u.DestinationName
	if cmp.Or(u.DestinationPartition, "default") != "default" {
		r.unsupported("upstreams.destination_partition", "upstream %s is in admin partition %q, and partitions are not supported: remove the setting", name, u.DestinationPartition)
	}
	if cmp.Or(u.DestinationType, "service") != "service" {
		r.unsupported("upstreams.destination_type", "upstream %s has type %q: call the service itself, and configure failover in its service_policy", name, u.DestinationType)
	}
	if u.LocalBindSocketPath != "" {
		r.unsupported("upstreams.local_bind_socket_path", "upstream %s needs a socket in the allocation's directory, where the agent doesn't write: use local_bind_port", name)
	}
	if ip, _ := netip.ParseAddr(u.LocalBindAddress); ip.IsUnspecified() {
		r.differs("upstreams.local_bind_address", "upstream %s listens on %s instead of %s, so only the group's tasks can use it", name, u.Address(), ip)
	}
	r.peer(u)
	// The destination's protocol applies to every caller, and Consul requires the two to agree.
	r.config("upstreams.config", u.Config, "protocol", "connect_timeout_ms", "limits")
	r.limits(u)
}

// peer reports an upstream whose calls go to a peer mesh.
func (r *review) peer(u Upstream) {
	peer := consul.UpstreamPeer(u.Datacenter, u.DestinationPeer, r.target.Datacenter)
	if peer == "" {
		return
	}

	text := fmt.Sprintf("upstream %s works only if peer mesh %s exports it and allows the call", u.DestinationName, peer)
	if u.DestinationPeer != "" {
		r.add(Needs, "upstreams.destination_peer", text)
		r.causedBy(u.DestinationPeer)

		return
	}

	r.add(Needs, SettingDatacenter, text)
	r.causedBy(u.Datacenter)
}

// limits reports a max_connections that queues requests in Envoy. A job rarely says whether the destination uses HTTP.
func (r *review) limits(u Upstream) {
	var converted catalog.Upstream

	config := consul.NewObject(u.Config)
	consul.ReadUpstreamConfig(config, &converted)

	if envoylimits.QueuesRequests(converted.Limits, cmp.Or(consul.ReadProtocol(config), catalog.ProtocolHTTP)) {
		r.differs("upstreams.config.limits", "if %s uses HTTP/1.1, requests over max_connections are sent at once instead of queued", u.DestinationName)
	}
}

func (r *review) protocol(setting string, config map[string]any) {
	if p := consul.NewObject(config).Setting("protocol").Value(); p != nil && !slices.Contains([]string{"", "tcp", "http", "http2", "grpc"}, strings.ToLower(fmt.Sprint(p))) {
		r.unsupported(setting, "invalid protocol %q: must be tcp, http, http2 or grpc", fmt.Sprint(p))
		r.causedBy(fmt.Sprint(p))
	}
}

// config reviews the keys of an opaque Envoy configuration, except for the supported ones.
func (r *review) config(block string, config map[string]any, supported ...string) {
	for _, key := range slices.Sorted(maps.Keys(config)) {
		switch setting, name := block+"."+key, strings.ToLower(key); {
		case slices.ContainsFunc(supported, func(known string) bool { return consul.SameKey(known, key) }):
		case strings.Contains(name, "tracing"):
			r.differs(setting, "has no effect: configure tracing in agent.hcl")
		case strings.Contains(name, "stats") || strings.Contains(name, "prometheus"):
			r.differs(setting, "has no effect, so the job loses Envoy's metrics: scrape the host's metrics endpoint instead")
		case consul.IsEscapeHatch(key), strings.HasPrefix(name, "envoy_") && (strings.HasSuffix(name, "_json") || strings.HasSuffix(name, "_tpl")):
			r.unsupported(setting, "Envoy escape hatches are not supported, because no Envoy runs: remove the setting")
		case strings.HasSuffix(name, "timeout_ms") || name == "passive_health_check" || name == "max_inbound_connections":
			r.differs(setting, "has no effect: remove it, and configure timeouts, limits and outlier ejection in the destination's service_policy")
		default:
			r.differs(setting, "has no effect, because no Envoy runs")
		}
	}
}

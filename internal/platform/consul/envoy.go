package consul

import (
	"cmp"
	"fmt"
	"net/url"
	"slices"
	"strconv"

	"github.com/hashicorp/consul/api"
)

// PublicListenerHatch is the escape hatch that replaces the listener on which a sidecar receives calls.
const PublicListenerHatch = "envoy_public_listener_json"

// EscapeHatches returns the settings that replace parts of the configuration that Consul generates for Envoy.
func EscapeHatches() []string {
	return []string{
		PublicListenerHatch, "envoy_listener_json", "envoy_cluster_json", "envoy_local_cluster_json",
		"envoy_bootstrap_json_tpl", "envoy_extra_static_listeners_json",
	}
}

// IsEscapeHatch reports whether a key is one of the EscapeHatches, in any spelling.
func IsEscapeHatch(key string) bool {
	return slices.ContainsFunc(EscapeHatches(), func(hatch string) bool { return SameKey(hatch, key) })
}

// rejectEnvoySettings fails the settings in a sidecar's proxy block that could deny or reroute calls in Envoy.
func rejectEnvoySettings(proxy Object) {
	const problem = "could deny or reroute calls, but no Envoy runs: configure the equivalent in the mesh, and remove it"

	read := proxy.Anew() // the other settings must remain unread

	for _, extension := range read.Objects("EnvoyExtensions") {
		if extension.Text("Name") != api.BuiltinOTELAccessLoggingExtension {
			proxy.Fail("EnvoyExtensions", problem)
		}
	}

	configs := []Object{read.Object("Config")}
	for _, upstream := range read.Objects("Upstreams") {
		configs = append(configs, upstream.Object("Config"))
	}

	for _, hatch := range EscapeHatches() {
		if slices.ContainsFunc(configs, func(config Object) bool { return config.Has(hatch) }) {
			proxy.Fail("", "%s %s", hatch, problem)
		}
	}
}

// SidecarCheckID returns the default ID of the check at an index in the sidecar of a service.
func SidecarCheckID(serviceID string, index int) string {
	return fmt.Sprintf("service:%s-sidecar-proxy:%d", serviceID, index+1)
}

// CheckedPort returns the port that a check connects to, or 0 if it has none.
func CheckedPort(o Object) uint16 {
	address := cmp.Or(o.Text("TCP"), o.Text("UDP"), o.Text("GRPC"), o.Text("H2PING"))

	target, err := url.Parse(cmp.Or(o.Text("HTTP"), "//"+address))
	if err != nil {
		return 0
	}

	defaultPort := map[string]string{"http": "80", "https": "443"}[target.Scheme]

	port, err := strconv.ParseUint(cmp.Or(target.Port(), defaultPort), 10, 16)
	if err != nil {
		return 0
	}

	return uint16(port)
}

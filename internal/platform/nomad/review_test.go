package nomad_test

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/nomad"
)

func TestReview(t *testing.T) {
	proxy := func(fields string) string { return `"Connect": {"SidecarService": {"Proxy": {` + fields + `}}}` }
	upstream := func(fields string) string { return proxy(`"Upstreams": [{"DestinationName": "db", ` + fields + `}]`) }
	task := func(fields string) string {
		return `"Connect": {"SidecarService": {}, "SidecarTask": {` + fields + `}}`
	}
	for _, row := range []struct{ service, datacenter, want string }{
		{`"Connect": null`, "", ""},
		{proxy(`"Config": {"protocol": "HTTP"}, "LocalServiceAddress": "0.0.0.0"`), "", ""},
		{upstream(`"Datacenter": "dc1", "DestinationType": "service", "Config": {"limits": [{}], "protocol": "http"}`), "dc1", ""},
		{upstream(`"Config": {"limits": [{"max_connections": 2}], "protocol": "grpc"}`), "", ""},
		{upstream(`"Config": {"limits": [{"max_connections": 2}]}`), "", "differs upstreams.config.limits"},
		{task(`"Driver": "podman", "Config": {"image": "${meta.connect.sidecar_image}", "args": ["-l", "debug"]}`), "", ""},
		{`"Connect": {"Native": true}`, "", "unsupported connect.native"},
		{task(`"Config": {"image": "envoyproxy/envoy:v1.30", "command": "envoy"}`), "", "unsupported sidecar_task.config.image, unsupported sidecar_task.config.command"},
		{task(`"Config": {"image": ["not", "a", "string"]}`), "", "unsupported sidecar_task.config.image"},
		{task(`"Driver": "exec"`), "", "unsupported sidecar_task.driver"},
		{proxy(`"Config": {"protocol": "smtp"}`), "", "unsupported proxy.config.protocol"},
		{proxy(`"Config": {"envoy_public_listener_json": "{}"}`), "", "unsupported proxy.config.envoy_public_listener_json"},
		{proxy(`"Config": {"envoy_prometheus_bind_addr": ":9102", "new": 1}`), "", "differs proxy.config.envoy_prometheus_bind_addr, differs proxy.config.new"},
		{proxy(`"LocalServiceAddress": "169.254.1.1"`), "", "unsupported proxy.local_service_address"},
		{proxy(`"TransparentProxy": {"NoDNS": true}`), "", ""},
		{proxy(`"TransparentProxy": {"UID": "7"}`), "", "differs transparent_proxy.uid"},
		{upstream(`"Config": {"envoy_cluster_json": "{}"}`), "", "unsupported upstreams.config.envoy_cluster_json"},
		{upstream(`"DestinationPeer": "east"`), "", "needs upstreams.destination_peer"},
		{upstream(`"DestinationPartition": "east"`), "", "unsupported upstreams.destination_partition"},
		{upstream(`"DestinationType": "prepared_query"`), "", "unsupported upstreams.destination_type"},
		{upstream(`"LocalBindSocketPath": "/alloc/db"`), "", "unsupported upstreams.local_bind_socket_path"},
		{upstream(`"LocalBindAddress": "0.0.0.0"`), "", "differs upstreams.local_bind_address"},
		{upstream(`"Datacenter": "dc2"`), "dc1", "needs upstreams.datacenter"},
		{upstream(`"Datacenter": "dc2"`), "", "needs upstreams.datacenter"},
		{`"Tags": ["a"], "Connect": {"SidecarService": {"Tags": ["b"], "Meta": {"k": "v"}}}`, "", "differs sidecar_service.tags, differs sidecar_service.meta"},
	} {
		var job nomad.Job
		if err := json.Unmarshal(fmt.Appendf(nil, `{"TaskGroups": [{"Name": "g", "Services": [{"Name": "api", %s}]}]}`, row.service), &job); err != nil {
			t.Fatal(err)
		}
		var got []string
		for _, f := range job.Review(nomad.Target{Datacenter: row.datacenter}) {
			if got = append(got, string(f.Severity)+" "+f.Setting); f.Group != "g" || f.Service != "api" || f.Text == "" {
				t.Errorf("%s: incomplete finding %+v", row.service, f)
			}
		}
		if got := strings.Join(got, ", "); got != row.want {
			t.Errorf("%s:\n got %s\nwant %s", row.service, got, row.want)
		}
	}
}

func TestCheckNamesAreValidAndUnique(t *testing.T) {
	names, seen := nomad.CheckNames{}, map[string]bool{}
	for i, given := range []string{"alive", "alive", "alive (2)", "alive", "", "", "GET /", "GET /", strings.Repeat("x", 70), "alive"} {
		name := names.Next(given, i == 9)
		if err := (catalog.Check{Name: name, TTL: catalog.MinCheckInterval}).Validate(); err != nil || seen[name] {
			t.Errorf("%q became %q, which is a duplicate or invalid: %v", given, name, err)
		}
		seen[name] = true
	}
	if !seen["alive"] || !seen["alive (2)"] || !seen["alive (script)"] {
		t.Errorf("got %v", seen)
	}
}

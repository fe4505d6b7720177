package nomad_test

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/meshd/meshd/internal/platform/nomad"
)

func TestReviewGateway(t *testing.T) {
	listener := func(protocol, services string) string {
		return `"Ingress": {"Listeners": [{"Port": 80, "Protocol": "` + protocol + `", "Services": [` + services + `]}]}`
	}
	api := func(fields string) string { return listener("http", `{"Name": "api", `+fields+`}`) }
	proxy := func(fields string) string { return listener("", `{"Name": "db"}`) + `, "Proxy": {` + fields + `}` }
	link := func(fields string) string { return `"Terminating": {"Services": [{"Name": "db", ` + fields + `}]}` }
	const roots, linked = `"CAFile": "/etc/ssl/certs/ca-certificates.crt"`, "differs gateway.terminating"
	for _, row := range []struct{ gateway, want string }{
		{listener("grpc", `{"Name": "Billing_API"}, {"Name": "*"}`), ""},
		{api(`"Hosts": ["*", "*.example.com", "10.0.0.1:80", "A.example.com", "a.example.com:80"], "TLS": {}, "RequestHeaders": {"Set": {"a": "100%"}}`), ""},
		{proxy(`"ConnectTimeout": 5000000000, "EnvoyGatewayBindAddresses": {"a": {"Address": "10.0.0.1"}, "b": {"Address": "0.0.0.0"}}`), ""},
		{proxy(`"EnvoyGatewayBindAddresses": {"a": {"Address": "10.0.0.1"}, "b": {"Address": "10.0.0.2"}}`), "unsupported gateway.proxy.envoy_gateway_bind_addresses"},
		{proxy(`"EnvoyGatewayBindAddresses": {"a": {"Address": "10.0.0.1"}}`), "differs gateway.proxy.envoy_gateway_bind_addresses"},
		{proxy(`"ConnectTimeout": 1, "Config": {"envoy_extra_static_clusters_json": "{}"}`), "differs gateway.proxy.connect_timeout, unsupported gateway.proxy.config.envoy_extra_static_clusters_json"},
		{listener("udp", `{"Name": "db"}`), "unsupported ingress.listener.protocol"},
		{listener("tcp", `{"Name": "a"}, {"Name": "b"}`), "unsupported ingress.listener.service"},
		{listener("http", `{"Name": "*", "Hosts": ["a"], "RequestHeaders": {"Remove": ["a"]}}`), "unsupported ingress.listener.service.hosts, unsupported ingress.listener.service.request_headers"},
		{`"Ingress": {}`, "unsupported ingress.listener"},
		{`"Ingress": {"TLS": {"Enabled": true}, "Listeners": [{"Port": 65616, "Services": [{"Name": "db"}]}]}`, "unsupported ingress.tls, unsupported ingress.listener"},
		{api(`"Hosts": ["a b"]`), "unsupported ingress.listener.service"},
		{api(`"TLS": {"SDS": {}}`), "unsupported ingress.listener.service.tls"},
		{api(`"MaxConnections": 1`), "differs ingress.listener.service"},
		{api(`"ResponseHeaders": {"Add": {"a": "%UPSTREAM_HOST%"}}`), "unsupported ingress.listener.service.response_headers"},
		{link(roots + `, "SNI": "db.example.com"`), linked},
		{link(roots), linked + ", differs terminating.service.sni"},
		{link(roots + `, "Name": "*"`), linked + ", unsupported terminating.service.ca_file"},
		{link(`"CAFile": "/local/ca.pem"`), linked + ", unsupported terminating.service.ca_file"},
		{link(`"SNI": "db.example.com"`), linked + ", unsupported terminating.service.sni"},
		{link(roots + `, "KeyFile": "/secrets/key.pem"`), linked + ", unsupported terminating.service.cert_file"},
		{`"Mesh": {}`, "unsupported gateway.mesh"},
	} {
		var g nomad.Gateway
		if err := json.Unmarshal([]byte("{"+row.gateway+"}"), &g); err != nil {
			t.Fatal(err)
		}
		var got []string
		for _, f := range g.Review() {
			got = append(got, string(f.Severity)+" "+f.Setting)
		}
		if strings.Join(got, ", ") != row.want {
			t.Errorf("%s:\n got %v\nwant %s", row.gateway, g.Review(), row.want)
		}
	}
}

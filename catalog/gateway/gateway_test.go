package gateway_test

import (
	"encoding/json"
	"fmt"
	"net/netip"
	"strings"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/gateway"
)

func TestValidate(t *testing.T) {
	t.Parallel()
	for _, row := range []struct{ listener, site, want string }{ // a later member replaces an earlier one
		{"", "", "<nil>"},
		{`,"protocol":"tcp"`, `,"hosts":[],"listeners":["a"],"send_proxy_protocol":true`, "<nil>"},
		{`,"protocol":"grpc"`, "", `listeners[0].protocol: unknown protocol "grpc"`},
		{`,"protocol":"https"`, "", "certificates: missing"},
		{`,"protocol":"tcp"`, "", "listeners[0]: is not used by any site"},
		{`,"protocol":"passthrough"`, `,"listeners":["a"],"access":[{"paths":["/a"],"deny":["::1"]}]`, "only allow, deny and rate"},
		{`,"trusted_hops":1`, "", "without trusted_proxies"},
		{`,"trusted_proxies":["0.0.0.0/0"]`, "", "could spoof its IP address"},
		{`,"proxy_protocol_from":["10.1.2.3/8"]`, "", `use "10.0.0.0/8"`},
		{"", `,"hosts":["Shop.example.com:80"]`, "sites[0].hosts[0]"},
		{"", `,"hosts":["a.test","a.test"]`, "already"},
		{"", `,"listeners":["b"]`, `unknown listener "b"`},
		{"", `,"service":"edge"`, "the ingress gateway itself"},
		{"", `,"service":"site-b:edge","rules":[{"to":[{"service":"site-c:shop/web"}]}]`, "<nil>"},
		{"", `,"service":"site-b:"`, "sites[0].service"},
		{"", `,"rules":[{"to":[{"service":"a:b:web"}]}]`, "to[0].service"},
		{"", `,"rules":[{"mirror":{"service":"site-b:web"}}]`, "cannot be combined with a service in a peer mesh"},
		{"", `,"service":"","rules":[{"match":{"path":"/"}}]`, "sites[0].rules[0].to: no service specified"},
		{"", `,"rules":[{"request_headers":{"set":{"mesh-source":"x"}}}]`, "managed by the proxies"},
		{"", `,"rules":[{"retry":{"attempts":0}}]`, "sites[0].rules[0].retry.attempts"},
		{"", `,"access":[{"allow":[],"rate":"1/s"}]`, "allow: is empty"},
		{"", `,"access":[{"paths":["/admin/*"],"deny":["::1"]}]`, "without wildcards"},
		{"", `,"access":[{"basic_auth":{"users":{"ann":"hunter2"}}}]`, "must be a bcrypt hash"},
		{"", `,"access":[{"jwt":{"provider":"sso"}}]`, "access[0].jwt.audiences"},
		{"", `,"cors":{"origins":["*"],"credentials":true}`, "act on behalf of your users"},
		{"", `,"cors":{"origins":["https://a.test"],"credentials":true,"expose":["*"]}`, "list the headers"},
		{"", `,"cors":{"origins":["https://a.test/"]}`, "the form that browsers send"},
		{"", `,"hsts":{"preload":true}`, "include_subdomains"},
	} {
		raw := fmt.Appendf(nil, `{"name":"edge","listeners":[{"name":"a","port":80,"protocol":"http"%s}],"sites":[{"name":"s","hosts":["*"],"service":"web"%s}]}`, row.listener, row.site)
		var g gateway.Gateway
		if err := json.Unmarshal(raw, &g); err != nil {
			t.Fatal(err)
		}
		if got := fmt.Sprint(catalog.Validate(g, raw)); !strings.Contains(got, row.want) || strings.Contains(got, "hunter2") {
			t.Errorf("%s%s: %s, want %s", row.listener, row.site, got, row.want)
		}
	}
}

func TestAddressSet(t *testing.T) {
	t.Parallel()
	set := gateway.Networks{"10.0.0.0/24", "10.1.0.0/16", "2001:db8::/32", "10.0.0.0/8", "192.0.2.7"}.Set()
	for address, want := range map[string]bool{
		"9.255.255.255": false, "10.0.0.0": true, "10.200.0.1": true, "11.0.0.0": false, "192.0.2.7": true, "192.0.2.8": false, "2001:db8::1": true, "::1": false,
	} {
		if set.Has(netip.MustParseAddr(address)) != want {
			t.Errorf("%s: want %v", address, want)
		}
	}
}

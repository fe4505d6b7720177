package nomad

import (
	"fmt"
	"strings"
	"testing"

	"github.com/meshd/meshd/internal/platform/consul"
)

func TestGatewayTranslation(t *testing.T) {
	const ingress = `"Ingress": {"Listeners": [{"Port": 80, "Services": [{"Name": "DB"}]}]}`
	bind := func(address string) string {
		return ingress + `, "Proxy": {"EnvoyGatewayBindAddresses": {"a": {"Address": "` + address + `"}}}`
	}
	for _, row := range []struct{ mode, gateway, want string }{
		{"bridge", bind("0.0.0.0"), "team/edge-12345678 net7/ [team/db] 10.0.0.1:20000"},
		{"host", ingress, "team/edge-12345678 /10.0.0.1 [team/db] 10.0.0.1:20000"},
		{"host", bind("::"), " / "},
		{"host", bind("127.0.0.2"), " /127.0.0.2 "},
		{"host", bind("${nothing}"), "envoy_gateway_bind_addresses"},
		{"bridge", `"Terminating": {"Services": [{"Name": "a"}, {"Name": "B", "CAFile": "/etc/ssl/cert.pem"}]}`, "links [default/b]"},
	} {
		service := `{"Name": "edge", "PortLabel": "http", "Connect": {"Gateway": {` + row.gateway + `}}}`
		state, _, err := connectCase{services: service, more: `, "Namespace": "team", "Job": {"TaskGroups": [{"Networks": [{"Mode": "` + row.mode + `"}]}]}`}.run()
		got := strings.Join(state.Problems, "")
		for _, s := range state.Services {
			if got = fmt.Sprint("links ", s.TLSLinks); s.Ingress != nil {
				listed := consul.ListedOf(s.Listing)
				got = fmt.Sprintf("%s %s/%s %v %s:%d", s.Ingress.Spec.Ref(), s.Network.Name(), s.Ingress.Address, s.Ingress.Spec.Services(), listed.Address, listed.Port)
			}
		}
		if err != nil || !strings.Contains(got, row.want) {
			t.Errorf("%s, %s: got %q, want %q; %v", row.mode, row.gateway, got, row.want, err)
		}
	}
}

package plan_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/gateway"
)

func jobIngress(name string, created int64) *source.Ingress {
	return &source.Ingress{Created: created, Spec: gateway.Gateway{
		Name: name, Listeners: []gateway.Listener{{Name: "a", Port: 80, Protocol: gateway.HTTP}},
		Sites: []gateway.Site{{Name: "a", Hosts: []string{"shop.example.com"}, Listeners: []string{"a"}, Service: "default/shop"}},
	}}
}

func TestGatewayJobsShareAHost(t *testing.T) {
	t.Parallel()
	in := plan.Inputs{TrustDomain: "mesh.test", View: view.NewSnapshot(catalog.Position{}, nil), Places: map[string]plan.Place{}}
	for id, network := range []string{"", "", "net1", "net2", "net2"} {
		d := catalog.Definition{Name: "edge", ID: fmt.Sprint(id)}
		in.Definitions = append(in.Definitions, d)
		in.Places[source.Key(d)] = plan.Place{Network: network, Ingress: jobIngress("edge-"+d.ID, int64(-id))}
	}
	config, problems := plan.Build(in)
	var open []string
	for _, l := range config.Listeners {
		open = append(open, l.Name+"@"+l.Network+" as "+l.Source.Name)
	}
	want := []string{"gateway/default/edge-1/80@ as edge", "gateway/default/edge-2/80@net1 as edge", "gateway/default/edge-4/80@net2 as edge"}
	if !slices.Equal(open, want) || !strings.Contains(fmt.Sprint(problems), "edge-0/80 :80 is already used by gateway edge-1 on port 80") {
		t.Errorf("the oldest instance in each network must have the port, got %v; %v", open, problems)
	}
}

func TestWildcardServesAllowedHTTPServices(t *testing.T) {
	t.Parallel()
	edge, ingress := catalog.Definition{Name: "edge"}, jobIngress("edge-1", 0)
	ingress.Wildcard = []string{"a"}
	topics := map[view.Topic]map[string][]byte{view.Addresses(): {"ranges": []byte(`{"ipv4": "240.0.0.0/16", "ipv6": "fd00::/96"}`)}}
	for name, protocol := range map[string]string{"api": "grpc", "db": "tcp", "plain": "auto", "secret": "http", "shop": "http", "bank/api": "http"} {
		to, _ := catalog.ParseName(name)
		topics[view.Addresses()][to.String()] = []byte(`"240.0.0.1"`)
		items := map[string][]byte{"service": fmt.Appendf(nil, `{"name": %q, "ports": [{"name": "default", "protocol": %q}]}`, to.Name, protocol)}
		if topics[view.Upstream(edge.Ref(), to)] = items; name == "secret" {
			items["denied"] = []byte(`{}`)
		}
	}
	seen := view.NewSnapshot(catalog.Position{}, topics)
	config, problems := plan.Build(plan.Inputs{
		TrustDomain: "mesh.test", View: seen, Definitions: []catalog.Definition{edge}, Places: map[string]plan.Place{source.Key(edge): {Ingress: ingress}},
	})
	var hosts []string
	for _, s := range config.Gateways[0].Spec.Sites {
		hosts = append(hosts, s.Hosts...)
	}
	if !slices.Equal(hosts, []string{"shop.example.com", "api" + gateway.AnyIngressDomain}) || len(problems) > 0 {
		t.Errorf("hosts: %v; %v", hosts, problems)
	}
	if !plan.HasGatewayJobTopics(source.Service{Definition: edge, Ingress: ingress}, seen) {
		t.Error("the gateway needs more topics than those of its namespace")
	}
}

func TestTLSOrigination(t *testing.T) {
	t.Parallel()
	for _, row := range []struct {
		d             catalog.Definition
		network, want string
	}{
		{catalog.Definition{Address: "192.0.2.1"}, "", "192.0.2.1:443 TLS db.example.com"},
		{catalog.Definition{External: "db.internal"}, "", "db.internal:443 TLS db.example.com"},
		{catalog.Definition{External: "db.internal", TLS: &catalog.ExternalTLS{}}, "", "db.internal:443 TLS db.internal"},
		{catalog.Definition{}, "net1", "127.0.0.1:443"},
		{catalog.Definition{Address: "192.0.2.1"}, "net1", ""},
		{catalog.Definition{External: "db.internal", Protocol: catalog.ProtocolUDP}, "", ""},
	} {
		row.d.Name, row.d.Port = "db", 443
		config, problems := plan.Build(plan.Inputs{
			TrustDomain: "mesh.test", Definitions: []catalog.Definition{row.d}, Places: map[string]plan.Place{source.Key(row.d): {Network: row.network}},
			View: view.NewSnapshot(catalog.Position{}, map[view.Topic]map[string][]byte{
				view.Intentions(row.d.Ref()): {"admission": []byte(`{"tls_origination": {"server_name": "db.example.com"}}`)},
			}),
		})
		got := ""
		for _, in := range config.Inbounds {
			if got = in.Local; in.Outside != nil && in.Outside.TLS != nil {
				got += " TLS " + in.Outside.TLS.ServerName
			}
		}
		if got != row.want || (got == "") != (len(problems) > 0) || !config.Policies[0].Admission.IsZero() {
			t.Errorf("%+v: got %q; %v", row, got, problems)
		}
	}
}

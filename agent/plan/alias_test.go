package plan_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
)

// TestAliasSharesPolicies has a host rename its default port from "old" to "web". Both names must pass the same checks.
func TestAliasSharesPolicies(t *testing.T) {
	api := catalog.Name{Namespace: catalog.DefaultNamespace, Name: "api"}
	seen := view.NewSnapshot(catalog.Position{Generation: "g", Revision: 1}, map[view.Topic]map[string][]byte{
		view.Traffic(api): {"declared": []byte(`{"name":"api","ports":[{"name":"old","protocol":"http","default":true},{"name":"admin"}]}`)},
		view.Intentions(api): {
			"web":       []byte(`{"source":"web","destination":"api","action":"allow","ports":["old"]}`),
			"admission": []byte(`{"ext_authz":{"address":"127.0.0.1:9000","ports":["old"]},"filters":[{"name":"audit","ports":["old"]},{"name":"scan","ports":["web"]}]}`),
		},
	})
	renamed := catalog.Definition{Name: "api", Ports: []catalog.DefinitionPort{{Name: "web", Port: 8080}}}
	separate := catalog.Definition{Name: "api", ID: "second", Ports: []catalog.DefinitionPort{{Name: "old", Port: 8081, Default: true}, {Name: "web", Port: 8082}}}
	for _, definitions := range [][]catalog.Definition{{renamed}, {renamed, separate}} {
		config, problems := plan.Build(plan.Inputs{TrustDomain: "mesh.example.com", Bundle: bundle(t), MeshListen: ":7443", Definitions: definitions, View: seen})
		if err := config.Validate(); err != nil || len(problems) > 0 {
			t.Fatal(err, problems)
		}
		policy := config.Policies[0]
		for _, name := range []string{"old", "web"} {
			if checks := policy.Admission.For(name); checks.ExtAuthz == nil || len(checks.Filters) != 2 {
				t.Errorf("the name %s avoids checks: %+v", name, checks)
			}
		}
		if allowed := slices.Contains(policy.Intentions[0].Ports, "web"); allowed != (len(definitions) == 1) {
			t.Errorf("with %d instances, the intention covers %q", len(definitions), policy.Intentions[0].Ports)
		}
	}
	if alias := plan.Alias(catalog.Definition{Name: "api", Ports: []catalog.DefinitionPort{{Name: "admin", Port: 8080}}}, seen); alias != "" {
		t.Errorf("the admin port would receive the traffic of port %s", alias)
	}
}

// TestAliasSharesRateLimits checks that a limit for either name of the default port applies to both.
func TestAliasSharesRateLimits(t *testing.T) {
	d := catalog.Definition{Name: "api", Ports: []catalog.DefinitionPort{{Name: "web", Port: 8080}}}
	for _, limited := range []string{"old", "web"} {
		seen := view.NewSnapshot(catalog.Position{Generation: "g", Revision: 1}, map[view.Topic]map[string][]byte{
			view.Traffic(d.Ref()): {
				"declared": []byte(`{"name":"api","ports":[{"name":"old","protocol":"http"}]}`),
				"policy":   []byte(`{"name":"api","rate_limit":{"total":"100/s"},"ports":[{"name":"` + limited + `","rate_limit":{"total":"5/s"}}]}`),
			},
			view.Intentions(d.Ref()): {"web": []byte(`{"source":"web","destination":"api","action":"allow"}`)},
		})
		config, problems := plan.Build(plan.Inputs{TrustDomain: "mesh.example.com", Bundle: bundle(t), MeshListen: ":7443", Definitions: []catalog.Definition{d}, View: seen})
		if err := config.Validate(); err != nil || len(problems) > 0 {
			t.Fatal(err, problems)
		}
		for _, name := range []string{"old", "web"} {
			if limits := config.Policies[0].Traffic[name].RateLimits; len(limits) != 1 || limits[0].Port != limited {
				t.Errorf("the name %s avoids the limit of port %s: %+v", name, limited, limits)
			}
		}
	}
}

// TestAutoPortOfTCPService checks that declaring a service as tcp turns off HTTP detection for instances that set no protocol.
func TestAutoPortOfTCPService(t *testing.T) {
	d := catalog.Definition{Name: "api", Ports: []catalog.DefinitionPort{
		{Name: "web", Port: 8080, Default: true}, {Name: "admin", Port: 8081}, {Name: "rest", Port: 8082, Protocol: catalog.ProtocolHTTP},
	}}

	for ports, want := range map[string]string{
		`{"name":"web","protocol":"tcp","was":"auto","default":true},{"name":"admin"}`:      "admin=auto rest=http web=tcp",
		`{"name":"web","protocol":"http","default":true},{"name":"admin","protocol":"tcp"}`: "admin=tcp rest=http web=auto",
		`{"name":"old","protocol":"tcp","default":true},{"name":"rest","protocol":"tcp"}`:   "admin=auto old=tcp rest=http web=tcp",
	} {
		seen := view.NewSnapshot(catalog.Position{Generation: "g", Revision: 1}, map[view.Topic]map[string][]byte{
			view.Traffic(d.Ref()): {"declared": []byte(`{"name":"api","ports":[` + ports + `]}`)},
		})
		config, _ := plan.Build(plan.Inputs{TrustDomain: "mesh.example.com", Bundle: bundle(t), MeshListen: ":7443", Definitions: []catalog.Definition{d}, View: seen})

		var served []string
		for _, in := range config.Inbounds {
			served = append(served, in.Port+"="+string(in.Protocol))
		}

		slices.Sort(served)
		if got := strings.Join(served, " "); got != want {
			t.Errorf("with the ports %s: got %s, want %s", ports, got, want)
		}
	}
}

// TestAbsentService checks that callers keep the protocol of a service that was removed with its last instance, and report it.
func TestAbsentService(t *testing.T) {
	web := catalog.Definition{Name: "web", Upstreams: []catalog.Upstream{{Service: "api", LocalPort: 9191}}}
	seen := view.NewSnapshot(catalog.Position{Generation: "g", Revision: 1}, map[view.Topic]map[string][]byte{
		view.Upstream(web.Ref(), web.Upstreams[0].Ref()): {"service": []byte(`{"name":"api","ports":[{"name":"rpc","protocol":"grpc"}]}`), "absent": []byte("true")},
	})
	config, problems := plan.Build(plan.Inputs{TrustDomain: "mesh.example.com", Bundle: bundle(t), Definitions: []catalog.Definition{web}, View: seen})
	if c := config.Clusters[0]; c.Port != "rpc" || c.Protocol != catalog.ProtocolGRPC || len(problems) != 1 || !strings.Contains(problems[0].What, "has no instances") {
		t.Errorf("cluster %+v, problems %+v", c, problems)
	}
}

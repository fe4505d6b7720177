package plan_test

import (
	"net/netip"
	"slices"
	"testing"
	"time"

	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy"
)

func TestLocalhostCallsStayOnTheHost(t *testing.T) {
	t.Parallel()

	db := catalog.Definition{Name: "db", Port: 5432, Adoptable: true}
	pooler := catalog.Name{Namespace: "default", Name: "pooler"}
	dialed := netip.MustParseAddrPort("[::1]:5432")
	target := view.ListedPort{InstanceKey: catalog.InstanceKey{Service: db.Ref(), Node: "a", ID: "db"}, Port: "default"}

	// The servers list only the instance on another host, which has a localhost too.
	upstream := map[string][]byte{
		"service": []byte(`{"name":"db","ports":[{"name":"default","protocol":"tcp"}]}`),
		"instance/b/db": []byte(`{"service":"db","id":"db","node":"b","mesh_address":"192.0.2.2:7443",
			"ports":[{"name":"default","port":5432,"stage":"closed"}]}`),
	}

	for listen, wantListeners := range map[string]int{":7443": 1, "192.0.2.1:7443": 2} {
		config, _ := plan.Build(plan.Inputs{
			TrustDomain: "mesh.test", MeshListen: listen, Definitions: []catalog.Definition{db},
			Captured: []plan.Captured{{Source: pooler, Port: 7500, Via: []netip.Addr{netip.MustParseAddr("fd00::")}}},
			Adopted:  []plan.AdoptedAddress{{Address: dialed, Target: target, Meshed: plan.Callers{All: true}}},
			View:     view.NewSnapshot(catalog.Position{}, map[view.Topic]map[string][]byte{view.Upstream(pooler, db.Ref()): upstream}),
		})

		routes := config.Inbounds[0].Localhost
		if len(routes) != 1 || routes[0].Local != dialed || !routes[0].Link.IsLoopback() {
			t.Fatalf("%s: the inbound's routes are %v, want one from a loopback address to %s", listen, routes, dialed)
		}

		var destinations []proxy.Destination
		meshListeners := 0

		for _, l := range config.Listeners {
			destinations = append(destinations, l.Destinations...)
			if l.Kind == proxy.ListenMesh {
				meshListeners++
			}
		}

		if meshListeners != wantListeners {
			t.Errorf("%s: got %d mesh listeners, want %d", listen, meshListeners, wantListeners)
		}
		if len(destinations) != 1 || !destinations[0].Adopted || destinations[0].Group != "" {
			t.Fatalf("%s: got the destinations %+v, want one adopted address that doesn't float", listen, destinations)
		}

		cluster := config.Clusters[slices.IndexFunc(config.Clusters, func(c proxy.Cluster) bool { return c.Name == destinations[0].Cluster })]
		link := netip.AddrPortFrom(routes[0].Link, 7443).String()

		if len(cluster.Endpoints) != 1 || cluster.Endpoints[0].Address != link || cluster.Endpoints[0].ServerName != config.Inbounds[0].ServerName {
			t.Errorf("%s: got the endpoints %+v, want the local instance at %s", listen, cluster.Endpoints, link)
		}
	}
}

func TestConnectionPolicyAllowsOnlyUnconditionalCallers(t *testing.T) {
	t.Parallel()

	const allow = `{"source":"web","destination":"db","action":"allow"`

	db := catalog.Name{Namespace: "default", Name: "db"}
	request := intentions.Request{Source: spiffe.Service("mesh.test", "default", "web"), Destination: db, Port: "sql", Now: time.Now()}

	for name, items := range map[string]map[string][]byte{
		"allowed":      {"web": []byte(allow + `}`)},
		"no intention": {},
		"expired":      {"web": []byte(allow + `,"expires":"2020-01-01T00:00:00Z"}`)},
		"another port": {"web": []byte(allow + `,"ports":["admin"]}`)},
		"unreadable":   {"web": []byte(allow + `,"future":true}`)},
		"authorizer":   {"web": []byte(allow + `}`), "admission": []byte(`{"ext_authz":{"service":"opa"}}`)},
	} {
		seen := view.NewSnapshot(catalog.Position{}, map[view.Topic]map[string][]byte{view.Intentions(db): items})

		got := plan.ConnectionPolicy(seen, "mesh.test", db).Decide(request).Allowed
		if got != (name == "allowed") {
			t.Errorf("%s: allowed is %t", name, got)
		}
	}
}

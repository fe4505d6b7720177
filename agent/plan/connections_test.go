package plan_test

import (
	"testing"

	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
)

func TestConnectionSettings(t *testing.T) {
	t.Parallel()

	web := catalog.Name{Namespace: "default", Name: "web"}
	api := catalog.Name{Namespace: "default", Name: "api"}

	for item, want := range map[string]struct{ noMultiplex, sessions, noAperture bool }{
		`{}`:                                  {},
		`{"multiplex":false}`:                 {noMultiplex: true},
		`{"multiplex":true,"aperture":false}`: {sessions: true, noAperture: true},
	} {
		built, problems := plan.Build(plan.Inputs{
			TrustDomain: "mesh.test",
			Definitions: []catalog.Definition{{Name: "web", Port: 1, Upstreams: []catalog.Upstream{{Service: "api", LocalPort: 2}}}},
			View: view.NewSnapshot(catalog.Position{}, map[view.Topic]map[string][]byte{
				view.Intentions(web):    {},
				view.Traffic(web):       {"connections": []byte(item)},
				view.Upstream(web, api): {"connections": []byte(item), "service": []byte(`{"name":"api","ports":[{"name":"http"}]}`)},
			}),
		})
		if len(problems) > 0 {
			t.Fatalf("%s: %v", item, problems)
		}

		cluster, inbound := built.Clusters[0], built.Inbounds[0]
		if cluster.NoMultiplex != want.noMultiplex || cluster.NoAperture != want.noAperture || inbound.NoMultiplex != want.noMultiplex {
			t.Errorf("%s: got %+v and %+v, want %+v", item, cluster, inbound, want)
		}

		if cluster.MultiplexSessions != want.sessions || inbound.MultiplexSessions != want.sessions {
			t.Errorf("%s: sessions are multiplexed at the caller: %t, at the destination: %t", item, cluster.MultiplexSessions, inbound.MultiplexSessions)
		}
	}
}

package state_test

import (
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/gateway"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/server/state"
)

func TestLevelsOfHashKeysAndParentProxies(t *testing.T) {
	t.Parallel()
	api := catalog.Name{Namespace: "default", Name: "api"}
	bySource := []traffic.Rule{{HashOn: traffic.Key{Source: true}}}
	byCookie := []traffic.PortSettings{{Settings: traffic.Settings{HashOn: traffic.Key{Cookie: "a", TTL: new(catalog.Duration)}}}}
	for i, row := range []struct {
		put  func(*state.Tx) error
		want int
	}{
		{putting(state.Routes, api, traffic.Route{Rules: bySource}), 2},
		{putting(state.Routes, api, traffic.Route{Rules: []traffic.Rule{{Sticky: traffic.Key{Path: true}}}}), 5},
		{putting(state.ServicePolicies, api, traffic.ServicePolicy{Ports: byCookie}), 5},
		{putting(state.Rollouts, api, traffic.Rollout{Sticky: traffic.Key{Query: "a"}}), 5},
		{putting(state.Gateways, api, gateway.Gateway{Sites: []gateway.Site{{Rules: bySource}}}), 5},
		{putting(state.Egresses, "a.test", catalog.Egress{Name: "a.test"}), 4},
		{putting(state.Egresses, "a.test", catalog.Egress{Name: "a.test", Proxy: "http://proxy.test:3128"}), 5},
	} {
		s, _ := start(t)
		update(t, s, putting(state.Clusters, state.Singleton{}, state.Cluster{TrustDomain: "mesh.test", FeatureLevel: 1}))
		update(t, s, row.put)
		if got := s.Snapshot().FeatureLevel(); got != row.want {
			t.Errorf("row %d: level %d, want %d", i, got, row.want)
		}
	}
}

func putting[K comparable, V any](table state.Table[K, V], key K, value V) func(*state.Tx) error {
	return func(tx *state.Tx) error { return table.Put(tx, key, value) }
}

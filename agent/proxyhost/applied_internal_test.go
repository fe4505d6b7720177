package proxyhost

import (
	"encoding/json"
	"testing"

	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/feed"
)

func TestDrainingProcessDelaysTheConfirmation(t *testing.T) {
	t.Parallel()
	process := func(state feed.State, revision uint64, open int) feed.ProxyStatus {
		at := catalog.Position{Generation: "g", Revision: revision}
		return feed.ProxyStatus{Proxy: "main", State: state, Applied: at, Open: open, Origin: feed.Origin{Stream: 1, Position: at}}
	}
	for open, want := range map[int]uint64{0: 7, 2: 7} {
		got := appliedBy([]feed.ProxyStatus{process(feed.Draining, 7, open), process(feed.Active, 9, 0)})["main"]
		if got.Confirmation.Position.Revision != want || got.Position.Revision != 9 {
			t.Errorf("with %d connections left: %+v, want revision %d confirmed", open, got, want)
		}
	}
}

func TestPlanHasTheRevocationsOfItsPosition(t *testing.T) {
	t.Parallel()
	key := ca.Hash{1}
	var revoked revokedKeys
	for _, keys := range []ca.Keys{nil, {key}, nil} {
		data, err := json.Marshal(keys)
		if err != nil {
			t.Fatal(err)
		}
		seen := view.NewSnapshot(catalog.Position{}, map[view.Topic]map[string][]byte{view.CA(): {"revoked": data}})
		if got := revoked.addTo(ca.Bundle{}, seen).IsRevoked(key); got != (keys != nil) {
			t.Errorf("the view revokes %v, and the plan's bundle has the key: %t", keys, got)
		}
	}
}

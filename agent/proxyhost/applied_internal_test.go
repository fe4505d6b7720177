package proxyhost

import (
	"encoding/json"
	"slices"
	"testing"

	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/tests/testutil/check"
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

func TestProcessWithoutThePlanBlocksTheConfirmationInAnyOrder(t *testing.T) {
	t.Parallel()

	at := catalog.Position{Generation: "g", Revision: 9}
	active := feed.ProxyStatus{Proxy: "main", State: feed.Active, Applied: at, Origin: feed.Origin{Stream: 2, Position: at}}

	for _, origin := range []feed.Origin{{}, {Stream: 1, Position: at}} {
		old := feed.ProxyStatus{Proxy: "main", State: feed.Draining, Applied: at, Origin: origin}

		for _, processes := range [][]feed.ProxyStatus{{old, active}, {active, old}} {
			if got := appliedBy(processes)["main"].Confirmation; got != view.Confirmation(origin) {
				t.Errorf("with the %s process first: confirmed %+v, want %+v", processes[0].State, got, origin)
			}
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

func TestRevokedKeyKeepsItsOwnerUntilItLeavesTheBundle(t *testing.T) {
	t.Parallel()

	keys := ca.Keys{{1}}
	bundle := ca.Bundle{}.Revoke(keys...)
	revoked := check.Must(json.Marshal(keys))
	owners := check.Must(json.Marshal([]proxy.RevokedCaller{{TrustDomain: "peer", Keys: keys}}))
	viewOf := func(items map[string][]byte) *view.Snapshot {
		return view.NewSnapshot(catalog.Position{}, map[view.Topic]map[string][]byte{view.CA(): items})
	}

	deleted := revokedCallers(bundle, viewOf(map[string][]byte{"revoked": revoked, "revoked-callers": owners}), nil)
	if len(deleted) != 1 || !slices.Equal(deleted[0].Keys, keys) {
		t.Fatalf("got %v, want the view's owner", deleted)
	}

	if got := revokedCallers(bundle, viewOf(nil), deleted); len(got) != 1 {
		t.Errorf("while only the bundle has the key: got %v, want its owner", got)
	}

	if got := revokedCallers(ca.Bundle{}.Revoke(ca.Hash{2}), viewOf(nil), deleted); len(got) != 0 {
		t.Errorf("after the key has left the bundle: got %v", got)
	}

	if got := revokedCallers(bundle, viewOf(map[string][]byte{"revoked": revoked}), deleted); len(got) != 0 {
		t.Errorf("after the servers have withdrawn the owner: got %v", got)
	}
}

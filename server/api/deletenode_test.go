package api_test

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/tests/testutil/check"
)

// A certifiedHost is a host that runs the service web, with records of its certificates.
type certifiedHost struct {
	node, address string
	sponsor       *acl.Sponsor
	keys          []ca.Hash
}

func leafKeys(seed string, count int) []ca.Hash {
	keys := make([]ca.Hash, count)
	for i := range keys {
		keys[i] = sha256.Sum256(fmt.Append(nil, seed, i))
	}

	return keys
}

func newRevocationWorld(t *testing.T) *world {
	t.Helper()

	w := newWorld(t)
	w.update(t, func(tx *state.Tx) error {
		return state.Clusters.Put(tx, state.Singleton{}, state.Cluster{TrustDomain: trustDomain, FeatureLevel: catalog.MinFeatureLevel})
	})

	return w
}

func (w *world) addCertifiedHost(t *testing.T, host certifiedHost) {
	t.Helper()

	now := time.Now()
	instance := catalog.Instance{Namespace: "default", Service: "web", Node: host.node, ID: "web"}

	w.update(t, func(tx *state.Tx) error {
		return errors.Join(
			state.Nodes.Put(tx, host.node, catalog.Node{Name: host.node, Services: []string{"web"}}),
			state.NodeIdentities.Put(tx, host.node, state.NodeIdentity{Keys: []string{"key"}, Since: now, Sponsor: host.sponsor}),
			state.NodeStatuses.Put(tx, host.node, catalog.NodeStatus{Joined: now, Address: host.address}),
			state.Instances.Put(tx, instance.Key(), instance),
		)
	})

	leaf := state.Leaf{ID: spiffe.Service(trustDomain, "default", "web"), Signed: now, Expires: now.Add(time.Hour), Joined: now}

	for batch := range slices.Chunk(host.keys, store.MaxKeys/2) {
		w.update(t, func(tx *state.Tx) error {
			var err error
			for _, key := range batch {
				err = errors.Join(err, state.Leaves.Put(tx, state.LeafKey{Node: host.node, Key: key}, leaf))
			}

			return err
		})
	}
}

func (w *world) wantRevoked(t *testing.T, want ...ca.Hash) {
	t.Helper()

	got := ca.Bundle{}.Revoke(w.state.Snapshot().RevokedKeys()...)
	if !slices.Equal(got.Revoked(), ca.Bundle{}.Revoke(want...).Revoked()) {
		t.Errorf("%d keys are revoked, want exactly the %d expected ones", len(got.Revoked()), len(want))
	}
}

func TestDeletingANodeRevokesItsCertificates(t *testing.T) {
	t.Parallel()

	ref := client.Ref{Kind: client.KindNode, Parts: []string{"old"}}
	deleteOne := func(t *testing.T, w *world) {
		t.Helper()
		w.do(t, http.MethodDelete, "/v1/nodes/old", "", http.StatusOK, nil)
	}

	for name, remove := range map[string]func(*testing.T, *world){
		"delete": deleteOne,
		"delete many": func(t *testing.T, w *world) {
			t.Helper()
			check.Must(w.client(t).DeleteAll(t.Context(), client.DeleteRequest{Resources: []client.Ref{ref}}))
		},
		"prune": func(t *testing.T, w *world) {
			t.Helper()
			w.applySet(t, "fleet", true, http.StatusOK, "anchor", "old")
			w.applySet(t, "fleet", true, http.StatusOK, "anchor")
		},
		"forgotten first": func(t *testing.T, w *world) {
			t.Helper()
			w.update(t, func(tx *state.Tx) error { return tx.ForgetNode("old", time.Now()) })
			w.wantRevoked(t)
			deleteOne(t, w)
		},
		"deleted by an older server first": func(t *testing.T, w *world) {
			t.Helper()
			w.update(t, func(tx *state.Tx) error { state.Nodes.Delete(tx, "old"); return nil })
			deleteOne(t, w)
		},
	} {
		for _, count := range []int{2, 3 * store.MaxKeys} {
			t.Run(fmt.Sprint(name, " ", count), func(t *testing.T) {
				t.Parallel()

				w := newRevocationWorld(t)
				keys := leafKeys("old", count)
				w.addCertifiedHost(t, certifiedHost{node: "old", address: "10.0.0.1:7443", keys: keys})
				w.addCertifiedHost(t, certifiedHost{node: "other", address: "10.0.0.2:7443", keys: leafKeys("other", 1)})
				w.addCertifiedHost(t, certifiedHost{node: "starting", address: "10.0.0.3:7443"})

				check.Must(w.client(t).DeleteAll(t.Context(), client.DeleteRequest{Resources: []client.Ref{ref}, DryRun: true}))
				w.wantRevoked(t)

				generation := w.state.Snapshot().Position().Generation

				remove(t, w)
				w.wantRevoked(t, keys...)

				if s := w.state.Snapshot(); s.Position().Generation != generation || state.NodeRevoked(s, "old") {
					t.Error("the deletion rewrote the whole state, or closed the node's name")
				}
			})
		}
	}
}

func TestDeletingANodeSparesCertificatesInUse(t *testing.T) {
	t.Parallel()

	const address = "10.0.0.1:7443"

	keys := leafKeys("old", 1)

	for name, row := range map[string]struct {
		successor certifiedHost
		revoked   []ca.Hash
	}{
		"same key":            {certifiedHost{node: "new", address: "10.0.0.2:7443", keys: keys}, nil},
		"renamed":             {certifiedHost{node: "new", address: address}, nil},
		"renamed and renewed": {certifiedHost{node: "new", address: address, keys: leafKeys("new", 1)}, keys},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			w := newRevocationWorld(t)
			w.addCertifiedHost(t, certifiedHost{node: "old", address: address, keys: keys})
			w.addCertifiedHost(t, row.successor)

			var result client.Result

			w.do(t, http.MethodDelete, "/v1/nodes/old", "", http.StatusOK, &result)
			w.wantRevoked(t, row.revoked...)

			if reported := strings.Contains(strings.Join(result.Warnings, "\n"), "node new still uses it"); reported != (row.revoked == nil) {
				t.Errorf("got the warnings %q", result.Warnings)
			}
		})
	}
}

func TestDeletionsLeaveRoomForOtherRevocations(t *testing.T) {
	t.Parallel()

	const teamLimit = 2000

	w := newRevocationWorld(t)
	team := &acl.Sponsor{Name: "ci", Team: "shop"}
	first, other := leafKeys("first", teamLimit), leafKeys("other", 1)

	w.addCertifiedHost(t, certifiedHost{node: "first", sponsor: team, keys: first})
	w.addCertifiedHost(t, certifiedHost{node: "second", sponsor: team, keys: leafKeys("second", 1)})
	w.addCertifiedHost(t, certifiedHost{node: "other", keys: other})
	w.do(t, http.MethodDelete, "/v1/nodes/first", "", http.StatusOK, nil)

	_, err := w.client(t).Delete(t.Context(), client.Ref{Kind: client.KindNode, Parts: []string{"second"}}, client.AnyRevision)
	if client.CodeOf(err) != client.CodeTooLarge || w.state.Snapshot().Has(state.Nodes.Path("second")) {
		t.Errorf("got %v, want the node to be deleted, and an error about its certificate", err)
	}

	w.do(t, http.MethodDelete, "/v1/nodes/other", "", http.StatusOK, nil)
	w.wantRevoked(t, slices.Concat(first, other)...)

	// A peer mesh gets only the start of the list.
	stolen := leafKeys("stolen", 1)
	w.addCertifiedHost(t, certifiedHost{node: "stolen", keys: stolen})
	w.update(t, func(tx *state.Tx) error {
		return state.Revocations.Put(tx, state.LeafKey{Node: "stolen", Key: stolen[0]}, state.Revocation{By: "operator"})
	})

	if w.state.Snapshot().RevokedKeys()[0] != stolen[0] {
		t.Error("the operator's revocation is not the first in the list")
	}
}

func TestJoinTokenNeverGrantsMoreThanRequested(t *testing.T) {
	t.Parallel()

	w := newWorld(t)
	w.do(t, http.MethodPut, "/v1/nodes/vm", `{"name":"vm","services":["web","shop/*"]}`, http.StatusOK, nil)

	for services, want := range map[string]int{
		`[]`:                       http.StatusOK,
		`["*"]`:                    http.StatusOK,
		`["shop/*","default/web"]`: http.StatusOK,
		`["web"]`:                  http.StatusConflict,
		`["web","shop/cart"]`:      http.StatusConflict,
	} {
		w.do(t, http.MethodPost, "/v1/join-tokens", `{"node":"vm","services":`+services+`}`, want, nil)
	}
}

package stores_test

import (
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/server/store/external"
	"github.com/meshd/meshd/tests/testutil/check"
)

// consulCalls states what the engine relies on, and what it works around. It runs on the real
// Consul and on the stand-in.
func (r running) consulCalls(t *testing.T) {
	t.Helper()
	client, err := api.NewClient(&api.Config{Address: r.urls[0]})
	check.NoError(t, err)
	txn := func(want bool, ops ...*api.KVTxnOp) *api.KVTxnResponse {
		t.Helper()
		ok, answer, _, err := client.KV().Txn(ops, &api.QueryOptions{RequireConsistent: true})
		if err != nil || ok != want {
			t.Fatalf("%v, %+v, %v", ok, answer, err)
		}
		return answer
	}
	set := &api.KVTxnOp{Verb: api.KVSet, Key: "a", Value: []byte("1")}
	first := txn(true, set).Results[0].ModifyIndex
	if again := txn(true, set).Results[0].ModifyIndex; again != first {
		t.Errorf("the same value moved the index from %d to %d", first, again)
	}
	if set.Flags = 1; txn(true, set).Results[0].ModifyIndex <= first {
		t.Error("new flags did not move the index")
	}
	txn(true, &api.KVTxnOp{Verb: api.KVDeleteCAS, Key: "missing", Index: first})
	failed := txn(false, &api.KVTxnOp{Verb: api.KVSet, Key: "b"}, &api.KVTxnOp{Verb: api.KVCAS, Key: "a"},
		&api.KVTxnOp{Verb: api.KVGet, Key: "missing"}, &api.KVTxnOp{Verb: api.KVCAS, Key: "absent", Index: first}).Errors
	if len(failed) != 3 || failed[0].OpIndex != 1 {
		t.Errorf("not every failure is told: %v", failed)
	}
	txn(true, &api.KVTxnOp{Verb: api.KVCheckNotExists, Key: "b"})
	txn(true, slices.Repeat(api.KVTxnOps{set}, store.MaxExternalOps)...)
	if _, _, _, err := client.KV().Txn(slices.Repeat(api.KVTxnOps{set}, store.MaxExternalOps+1), nil); err == nil {
		t.Error("too many operations were accepted")
	}
	for _, free := range []bool{true, false} { // the second lock meets the delay of the first
		id, _, err := client.Session().CreateNoChecks(&api.SessionEntry{TTL: "60s", LockDelay: time.Minute, Behavior: api.SessionBehaviorDelete}, nil)
		check.NoError(t, err)
		txn(free, &api.KVTxnOp{Verb: api.KVLock, Key: "lock", Session: id})
		_, err = client.Session().Destroy(id, nil)
		check.NoError(t, err)
		txn(true, &api.KVTxnOp{Verb: api.KVCheckNotExists, Key: "lock"})
		if session, _, err := client.Session().Renew(id, nil); session != nil || err != nil {
			t.Errorf("renew a destroyed session: %v, %v", session, err)
		}
	}
}

// boundedJournal: old entries go, and a reader that needed them is told so.
func (r running) boundedJournal(t *testing.T) {
	t.Helper()
	check.Long(t, "the contract suite")

	const commits = 2600
	endpoints := r.endpoints(t, newPrefix())
	e := serve(t, endpoints...)
	first := commit(t, e, store.Op{Key: "k"})
	for range commits {
		commit(t, e, store.Op{Key: "k"})
	}
	journal, err := endpoints[0].Read(t.Context(), "journal/")
	if err != nil || len(journal) >= commits {
		t.Errorf("%d entries after %d commits, %v", len(journal), commits, err)
	}
	err = endpoints[0].Watch(t.Context(), first.Revision, func([]store.Commit) error { return errors.New("it went on") })
	if !errors.Is(err, external.ErrCompacted) {
		t.Errorf("a watch from the first commit: %v", err)
	}
}

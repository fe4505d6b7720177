package consulstore

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/server/store/external"
)

const (
	// maxOps is Consul's limit on operations in a transaction. ownOps is the most that this package adds.
	maxOps = store.MaxExternalOps
	ownOps = 4
	// deletedKey is put by every write that deletes a key.
	deletedKey = "deleted"
	// maxAttempts limits the retries caused by conflicts on this package's own keys.
	maxAttempts = 16
)

// conflictError lists the keys of the operations that have failed.
type conflictError []string

// Error names the keys.
func (c conflictError) Error() string { return "conflict: " + strings.Join(c, ", ") }

// Is makes it a store.ErrConflict.
func (conflictError) Is(target error) bool { return target == store.ErrConflict }

// txn runs a transaction and returns the pairs that it read or wrote. A read-only transaction is confirmed by a quorum; by default, a deposed
// leader could respond.
func (e *Endpoint) txn(ctx context.Context, ops ...api.KVTxnOp) ([]external.Pair, error) {
	// A put that changes nothing keeps the key's old index. Random flags make every put a change.
	flags := rand.Uint64N(1 << 53) //nolint:gosec // not security-sensitive
	request := make(api.TxnOps, 0, len(ops))
	for _, op := range ops {
		op.Key, op.Flags = e.config.Prefix+op.Key, flags
		request = append(request, &api.TxnOp{KV: &op})
	}
	ok, answer, _, err := e.client.Txn().Txn(request, (&api.QueryOptions{RequireConsistent: true}).WithContext(ctx))
	if err != nil {
		return nil, plain(err)
	}
	if !ok {
		var failed conflictError
		for _, problem := range answer.Errors {
			if strings.Contains(problem.What, "Permission denied") {
				return nil, e.config.denied(problem.What)
			}
			if problem.OpIndex >= 0 && problem.OpIndex < len(ops) {
				failed = append(failed, ops[problem.OpIndex].Key)
			}
		}
		return nil, failed
	}
	pairs := make([]external.Pair, 0, len(answer.Results))
	for _, r := range answer.Results {
		if r.KV != nil {
			pair := store.Pair{Key: strings.TrimPrefix(r.KV.Key, e.config.Prefix), Value: r.KV.Value, ModRevision: r.KV.ModifyIndex}
			pairs = append(pairs, external.Pair{Pair: pair, Leased: r.KV.Session != ""})
		}
	}
	return pairs, nil
}

// Read implements external.Endpoint.
func (e *Endpoint) Read(ctx context.Context, prefixes ...string) ([]external.Pair, error) {
	var ops []api.KVTxnOp
	for _, prefix := range prefixes {
		ops = append(ops, api.KVTxnOp{Verb: api.KVGetTree, Key: prefix})
	}
	return e.txn(ctx, ops...)
}

// Count implements external.Endpoint.
func (e *Endpoint) Count(ctx context.Context, prefix string) (int, error) {
	options := &api.QueryOptions{RequireConsistent: true}
	keys, _, err := e.client.KV().Keys(e.config.Prefix+prefix, "", options.WithContext(ctx))
	return len(keys), plain(err)
}

// Write implements external.Endpoint.
func (e *Endpoint) Write(ctx context.Context, w external.Write) (uint64, error) {
	commits := slices.ContainsFunc(w.Ops, func(op store.Op) bool { return op.Key == external.HeadKey })
	for range maxAttempts {
		ops, err := e.operations(ctx, w)
		if err != nil {
			return 0, err
		}
		segment := e.segment.Load()
		entry := entryKey(segment)
		if commits {
			ops = append(ops, api.KVTxnOp{Verb: api.KVGet, Key: openKey(segment)}, api.KVTxnOp{Verb: api.KVCAS, Key: entry, Value: encodeEntry(w.Ops)})
		}
		pairs, err := e.txn(ctx, ops...)
		failed, _ := errors.AsType[conflictError](err)
		switch {
		case slices.Contains(failed, entry):
			return 0, errors.New("the transaction was delivered twice")
		case slices.Contains(failed, openKey(segment)):
			if err := e.findSegment(ctx); err != nil {
				return 0, external.Unsent(err)
			}
		case slices.Contains(failed, deletedKey):
		default:
			revision := uint64(0)
			for _, p := range pairs {
				revision = max(revision, p.ModRevision)
			}
			return revision, err
		}
	}
	return 0, external.Unsent(fmt.Errorf("gave up after %d conflicts with other writers", maxAttempts))
}

// operations returns the Consul operations for w, within Consul's limit.
//
// A checked deletion needs two operations, because delete-cas succeeds for a missing key. If that exceeds the limit, the checks run first, and
// delete-cas suffices as long as nothing has been deleted since.
func (e *Endpoint) operations(ctx context.Context, w external.Write) ([]api.KVTxnOp, error) {
	ops := translate(w, false)
	if len(ops)+ownOps > maxOps {
		found, err := e.txn(ctx, append(translate(external.Write{Checks: w.Checks}, false), api.KVTxnOp{Verb: api.KVGet, Key: deletedKey})...)
		if errors.Is(err, store.ErrConflict) {
			return nil, err
		}
		if err != nil {
			return nil, external.Unsent(err)
		}
		unchanged := api.KVTxnOp{Verb: api.KVCheckIndex, Key: deletedKey}
		if len(found) > 0 {
			unchanged.Index = found[len(found)-1].ModRevision
		}
		ops = append(translate(w, true), unchanged)
	}
	if slices.ContainsFunc(w.Ops, func(op store.Op) bool { return op.Delete }) {
		ops = append(ops, api.KVTxnOp{Verb: api.KVSet, Key: deletedKey})
	}
	return ops, nil
}

// translate returns the Consul operations for w. A single operation checks and puts a key or, with deleteCAS, checks and deletes it.
func translate(w external.Write, deleteCAS bool) []api.KVTxnOp {
	var ops []api.KVTxnOp
	checked := map[string]int{}
	for i, c := range w.Checks {
		verb := api.KVCheckIndex
		if c.ModRevision == 0 {
			verb = api.KVCheckNotExists
		}
		ops, checked[c.Key] = append(ops, api.KVTxnOp{Verb: verb, Key: c.Key, Index: c.ModRevision}), i
	}
	for _, op := range w.Ops {
		switch i, both := checked[op.Key]; {
		case op.Delete && both && deleteCAS:
			ops[i].Verb = api.KVDeleteCAS
		case op.Delete:
			ops = append(ops, api.KVTxnOp{Verb: api.KVDelete, Key: op.Key})
		case w.Lease != "":
			ops = append(ops, api.KVTxnOp{Verb: api.KVLock, Key: op.Key, Value: op.Value, Session: w.Lease})
		case both:
			ops[i].Verb, ops[i].Value = api.KVCAS, op.Value
		default:
			ops = append(ops, api.KVTxnOp{Verb: api.KVSet, Key: op.Key, Value: op.Value})
		}
	}
	if w.Drop != "" {
		ops = append(ops, api.KVTxnOp{Verb: api.KVDeleteTree, Key: w.Drop})
	}
	return ops
}

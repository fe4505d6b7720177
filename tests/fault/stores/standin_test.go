package stores_test

import (
	"bytes"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/server/store"
)

// standIn is a stand-in for Consul's KV, txn and session endpoints, as far as the engine uses them,
// with their pitfalls. TestConsulCalls holds it and the real one to the same answers. Its sessions
// don't expire.
type standIn struct {
	mu       sync.Mutex
	index    uint64
	keys     map[string]api.KVPair
	sorted   []string                 // the names in keys, so that a prefix query needs no scan
	sessions map[string]time.Duration // their lock delays
	delayed  map[string]time.Time
	changed  chan struct{}
}

func newStandIn() http.Handler {
	s := &standIn{keys: map[string]api.KVPair{}, sessions: map[string]time.Duration{}, delayed: map[string]time.Time{}, changed: make(chan struct{})}
	mux := http.NewServeMux()
	for pattern, handle := range map[string]func(*http.Request) (int, any){
		"PUT /v1/txn": s.txn, "GET /v1/kv/{key...}": s.get,
		"PUT /v1/session/create": s.create, "PUT /v1/session/renew/{id}": s.renew, "PUT /v1/session/destroy/{id}": s.destroy,
	} {
		mux.HandleFunc(pattern, func(w http.ResponseWriter, r *http.Request) {
			s.mu.Lock()
			status, answer := handle(r)
			w.Header().Set("X-Consul-Index", strconv.FormatUint(s.index, 10))
			s.mu.Unlock()
			w.Header().Set("X-Consul-LastContact", "0")
			w.WriteHeader(status)
			_ = json.NewEncoder(w).Encode(answer)
		})
	}
	return mux
}

func (s *standIn) advance() {
	s.index++
	close(s.changed)
	s.changed = make(chan struct{})
}

func (s *standIn) txn(r *http.Request) (int, any) {
	var ops api.TxnOps
	if err := json.NewDecoder(r.Body).Decode(&ops); err != nil {
		return http.StatusBadRequest, err.Error()
	}
	if len(ops) > store.MaxExternalOps || r.ContentLength > 512<<10 {
		return http.StatusRequestEntityTooLarge, "too many operations or bytes"
	}
	reads := []api.KVOp{api.KVGet, api.KVGetTree, api.KVCheckIndex, api.KVCheckNotExists}
	if slices.ContainsFunc(ops, func(op *api.TxnOp) bool { return !slices.Contains(reads, op.KV.Verb) }) {
		s.advance()
	} else if !r.URL.Query().Has("consistent") {
		return http.StatusBadRequest, "a real Consul might answer this read from an old state"
	}
	var answer api.TxnResponse
	undo := map[string]api.KVPair{}
	for i, op := range ops {
		pairs, ok := s.apply(op.KV, func(key string, p api.KVPair) {
			if _, noted := undo[key]; !noted {
				undo[key] = s.keys[key]
			}
			s.store(key, p)
		})
		if !ok {
			answer.Errors = append(answer.Errors, &api.TxnError{OpIndex: i, What: fmt.Sprint(op.KV.Verb, " failed")})
		}
		for _, p := range pairs {
			answer.Results = append(answer.Results, &api.TxnResult{KV: &p})
		}
	}
	if len(answer.Errors) == 0 {
		return http.StatusOK, answer
	}
	for key, p := range undo {
		s.store(key, p)
	}
	return http.StatusConflict, api.TxnResponse{Errors: answer.Errors}
}

// store deletes the key for a zero pair.
func (s *standIn) store(key string, p api.KVPair) {
	i, exists := slices.BinarySearch(s.sorted, key)
	if p.Key != "" {
		s.keys[key] = p
		if !exists {
			s.sorted = slices.Insert(s.sorted, i, key)
		}
	} else if exists {
		delete(s.keys, key)
		s.sorted = slices.Delete(s.sorted, i, i+1)
	}
}

func (s *standIn) tree(prefix string) (pairs []api.KVPair) {
	first, _ := slices.BinarySearch(s.sorted, prefix)
	for _, key := range s.sorted[first:] {
		if !strings.HasPrefix(key, prefix) {
			break
		}
		pairs = append(pairs, s.keys[key])
	}
	return pairs
}

func (s *standIn) apply(op *api.KVTxnOp, store func(string, api.KVPair)) ([]api.KVPair, bool) {
	old, exists := s.keys[op.Key]
	set := func(session string) []api.KVPair {
		if !exists || old.Flags != op.Flags || old.Session != session || !bytes.Equal(old.Value, op.Value) {
			store(op.Key, api.KVPair{Key: op.Key, Value: op.Value, Flags: op.Flags, Session: session, ModifyIndex: s.index})
		}
		return []api.KVPair{{Key: op.Key, ModifyIndex: s.keys[op.Key].ModifyIndex}}
	}
	switch op.Verb {
	case api.KVGet:
		return []api.KVPair{old}, exists
	case api.KVGetTree:
		return s.tree(op.Key), true
	case api.KVCheckIndex:
		return []api.KVPair{{Key: op.Key, ModifyIndex: old.ModifyIndex}}, exists && old.ModifyIndex == op.Index
	case api.KVCheckNotExists:
		return nil, !exists
	case api.KVSet, api.KVCAS:
		return set(old.Session), op.Verb == api.KVSet || old.ModifyIndex == op.Index
	case api.KVLock:
		_, valid := s.sessions[op.Session]
		return set(op.Session), valid && (old.Session == "" || old.Session == op.Session) && time.Now().After(s.delayed[op.Key])
	case api.KVDelete, api.KVDeleteCAS:
		store(op.Key, api.KVPair{})
		return nil, op.Verb == api.KVDelete || !exists || old.ModifyIndex == op.Index
	case api.KVDeleteTree:
		for _, p := range s.tree(op.Key) {
			store(p.Key, api.KVPair{})
		}
		return nil, true
	default:
		return nil, false
	}
}

func (s *standIn) get(r *http.Request) (int, any) {
	if r.URL.Query().Has("keys") {
		outside := func(key string) bool { return !strings.HasPrefix(key, r.PathValue("key")) }
		return http.StatusOK, slices.DeleteFunc(slices.Clone(s.sorted), outside)
	}
	after, _ := strconv.ParseUint(r.URL.Query().Get("index"), 10, 64)
	for {
		p, exists := s.keys[r.PathValue("key")]
		if !exists {
			return http.StatusNotFound, nil
		}
		if p.ModifyIndex > after || r.Context().Err() != nil {
			return http.StatusOK, []api.KVPair{p}
		}
		changed := s.changed
		s.mu.Unlock()
		select {
		case <-changed:
		case <-r.Context().Done():
		}
		s.mu.Lock()
	}
}

func (s *standIn) create(r *http.Request) (int, any) {
	var body map[string]any
	_ = json.NewDecoder(r.Body).Decode(&body)
	if ttl, _ := time.ParseDuration(fmt.Sprint(body["TTL"])); ttl < 10*time.Second || body["Behavior"] != api.SessionBehaviorDelete {
		return http.StatusInternalServerError, "invalid session"
	}
	id := rand.Text()
	s.sessions[id], _ = time.ParseDuration(fmt.Sprint(body["LockDelay"]))
	return http.StatusOK, api.SessionEntry{ID: id}
}

func (s *standIn) renew(r *http.Request) (int, any) {
	if _, ok := s.sessions[r.PathValue("id")]; !ok {
		return http.StatusNotFound, nil
	}
	return http.StatusOK, []api.SessionEntry{{ID: r.PathValue("id")}}
}

func (s *standIn) destroy(r *http.Request) (int, any) {
	id := r.PathValue("id")
	for key, p := range s.keys {
		if p.Session == id {
			s.delayed[key] = time.Now().Add(s.sessions[id])
			s.store(key, api.KVPair{})
		}
	}
	delete(s.sessions, id)
	s.advance()
	return http.StatusOK, true
}

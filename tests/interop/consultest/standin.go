package consultest

import (
	"cmp"
	"encoding/json"
	"maps"
	"net"
	"net/http"
	"slices"
	"strconv"
	"sync"
	"testing"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/internal/platform/consul"
)

// standIn is no Consul. It answers the calls of the sync and the import, in the tests that a
// real one passes too. Every write wakes every blocking query, and no TTL runs out.
type standIn struct {
	changed changes.Signal

	mu       sync.Mutex
	index    int
	services map[string]*api.AgentService
	checks   map[string]*api.HealthCheck
	entries  map[string][]map[string]any
}

func startStandIn(t *testing.T, address string) (stop func()) {
	t.Helper()
	s := &standIn{index: 1, services: map[string]*api.AgentService{}, checks: map[string]*api.HealthCheck{}, entries: map[string][]map[string]any{}}
	mux := http.NewServeMux()
	for pattern, answer := range s.routes() {
		mux.HandleFunc(pattern, func(w http.ResponseWriter, r *http.Request) { s.serve(w, r, answer) })
	}
	l, err := net.Listen("tcp", address)
	Check(t, err)
	server := &http.Server{Handler: mux}
	go func() { _ = server.Serve(l) }()
	stop = func() { _ = server.Close() }
	t.Cleanup(stop)
	return stop
}

func (s *standIn) serve(w http.ResponseWriter, r *http.Request, answer func(*http.Request) any) {
	if r.Header.Get(consul.TokenHeader) != RootToken {
		http.Error(w, "ACL not found", http.StatusForbidden)
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if after, _ := strconv.Atoi(r.URL.Query().Get("index")); after >= s.index {
		changed := s.changed.Next()
		s.mu.Unlock()
		select {
		case <-changed:
		case <-r.Context().Done():
		}
		s.mu.Lock()
	}
	if r.Method == http.MethodPut {
		s.index++
		s.changed.Announce()
	}
	w.Header().Set("X-Consul-Index", strconv.Itoa(s.index))
	w.Header().Set("X-Consul-LastContact", "0")
	_ = json.NewEncoder(w).Encode(answer(r))
}

func body[T any](r *http.Request) (value T) {
	_ = json.NewDecoder(r.Body).Decode(&value)
	return value
}

func (s *standIn) routes() map[string]func(*http.Request) any {
	node := &api.Node{Node: "c1", Address: IP()}
	fixed := func(text string) func(*http.Request) any {
		return func(*http.Request) any { return json.RawMessage(text) }
	}
	all := map[string]func(*http.Request) any{
		"GET /v1/agent/self":       fixed(`{"DebugConfig": {"ACLsEnabled": true, "ACLResolverSettings": {"ACLDefaultPolicy": "deny"}}}`),
		"GET /v1/acl/{list}":       fixed(`[]`),
		"GET /v1/query":            fixed(`[]`),
		"GET /v1/acl/token/self":   fixed(`{"Policies": [{"ID": "00000000-0000-0000-0000-000000000001", "Name": "global-management"}]}`),
		"GET /v1/session/list":     fixed(`[]`),
		"GET /v1/agent/services":   func(*http.Request) any { return s.services },
		"GET /v1/catalog/nodes":    func(*http.Request) any { return []*api.Node{node} },
		"GET /v1/health/state/any": func(*http.Request) any { return slices.Collect(maps.Values(s.checks)) },
		"GET /v1/config/{kind}":    func(r *http.Request) any { return s.entries[r.PathValue("kind")] },
		"GET /v1/catalog/node-services/c1": func(*http.Request) any {
			return api.CatalogNodeServiceList{Node: node, Services: slices.Collect(maps.Values(s.services))}
		},
		"GET /v1/catalog/datacenters": fixed(`[]`),
		"GET /v1/catalog/services": func(*http.Request) any {
			names := map[string][]string{"consul": nil}
			for _, one := range s.services {
				names[one.Service] = one.Tags
			}
			return names
		},
		"GET /v1/health/service/{name}": func(r *http.Request) any {
			all := []*api.ServiceEntry{}
			match, _ := consul.Filter[*api.ServiceEntry](r.URL.Query().Get("filter"))
			for id, one := range s.services {
				if e := (&api.ServiceEntry{Node: node, Service: one, Checks: api.HealthChecks{s.checks["service:"+id]}}); one.Service == r.PathValue("name") && match(e) {
					all = append(all, e)
				}
			}
			return all
		},
		"PUT /v1/config": func(r *http.Request) any {
			entry := body[map[string]any](r)
			kind, _ := entry["Kind"].(string)
			s.entries[kind] = append(s.entries[kind], entry)
			return true
		},
		"PUT /v1/agent/service/register": func(r *http.Request) any {
			in := body[api.AgentServiceRegistration](r)
			id := cmp.Or(in.ID, in.Name)
			s.services[id] = &api.AgentService{ID: id, Service: in.Name, Address: in.Address, Port: in.Port, Tags: in.Tags, Meta: in.Meta, Kind: in.Kind, Proxy: in.Proxy}
			if in.Weights != nil {
				s.services[id].Weights = *in.Weights
			}
			if in.Check != nil {
				s.checks["service:"+id] = &api.HealthCheck{Node: node.Node, CheckID: "service:" + id, ServiceID: id, Status: in.Check.Status}
			}
			return nil
		},
		"PUT /v1/agent/service/deregister/{id}": func(r *http.Request) any {
			delete(s.services, r.PathValue("id"))
			delete(s.checks, "service:"+r.PathValue("id"))
			return nil
		},
		"PUT /v1/agent/check/update/{id}": func(r *http.Request) any {
			in, check := body[api.HealthCheck](r), s.checks[r.PathValue("id")]
			check.Status, check.Output = in.Status, in.Output
			return nil
		},
	}
	maps.Copy(all, s.connectRoutes(node))
	return all
}

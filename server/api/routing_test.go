package api_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/tests/testutil/check"
)

// found writes the record that a cluster has from its first start.
func (w *world) found(t *testing.T) *world {
	t.Helper()
	w.update(t, func(tx *state.Tx) error {
		return state.Clusters.Put(tx, state.Singleton{}, state.Cluster{TrustDomain: trustDomain, FeatureLevel: 1})
	})
	return w
}

const (
	apiRoute  = "/v1/routes/default/api"
	apiPolicy = "/v1/service_policies/default/api"
)

func TestRouteNeedsItsDestinations(t *testing.T) {
	t.Parallel()
	w := newWorld(t).found(t)
	w.do(t, "PUT", "/v1/services/default/pay", `{"name":"pay","ports":[{"name":"http"}]}`, http.StatusOK, nil)
	w.policy(t, "api", rule("service", "default", "api", "write"), rule("service", "default", "pay", "read"))
	w.policy(t, "pay", rule("service", "default", "pay", "write"))
	own, other, both := w.grant(t, "own", "api"), w.grant(t, "other", "pay"), w.grant(t, "both", "api", "pay")
	for spec, path := range map[string]string{
		`"rules":[{"to":[{"service":"pay"}]}]`:                         apiRoute,
		`"rules":[{"to":[{"weight":1},{"service":"pay","weight":0}]}]`: apiRoute,
		`"rules":[{"mirror":{"service":"pay"}}]`:                       apiRoute,
		`"failover":[{"service":"pay"}]`:                               apiPolicy,
		`"ports":[{"name":"x","failover":[{"service":"pay"}]}]`:        apiPolicy,
	} {
		spec = `{"name":"api",` + spec + `}`
		w.as(t, own, "PUT", path, spec, http.StatusForbidden, nil)
		w.as(t, other, "PUT", path, spec, http.StatusForbidden, nil)
		w.as(t, both, "PUT", path, spec, http.StatusOK, nil)
		w.do(t, "DELETE", "/v1/services/default/pay", "", http.StatusConflict, nil)
		var deleted client.Result
		w.as(t, own, "DELETE", path, "", http.StatusOK, &deleted)
		undo := fmt.Sprintf(`{"revision":%d,"dry_run":true}`, deleted.Position.Revision)
		w.as(t, own, "POST", "/v1/routes/undo", undo, http.StatusForbidden, nil)
		w.as(t, other, "POST", "/v1/routes/undo", undo, http.StatusForbidden, nil)
		w.as(t, both, "POST", "/v1/routes/undo", undo, http.StatusOK, nil)
	}
	for token, want := range map[string]int{own: 10, other: 0} {
		var h client.History
		if w.as(t, token, "GET", "/v1/routes/history", "", http.StatusOK, &h); len(h.Transactions) != want {
			t.Errorf("the history has %d changes, want %d", len(h.Transactions), want)
		}
	}
}

// Of a new route and the removal of its subset, at the same time, only one is written.
func TestRouteRacesWithItsSubset(t *testing.T) {
	t.Parallel()
	w := newWorld(t).found(t)
	for range check.Quick(10, 50) {
		w.do(t, "PUT", apiPolicy, `{"name":"api","subsets":{"v1":{}}}`, http.StatusOK, nil)
		var group sync.WaitGroup
		var added, removed int
		group.Go(func() {
			added, _ = call(t, "PUT", w.url+apiRoute, w.token, `{"name":"api","rules":[{"to":[{"subset":"v1"}]}]}`)
		})
		group.Go(func() { removed, _ = call(t, "DELETE", w.url+apiPolicy, w.token, "") })
		if group.Wait(); (added == http.StatusOK) == (removed == http.StatusOK) {
			t.Fatalf("the route got %d, the removal %d", added, removed)
		}
		call(t, "DELETE", w.url+apiRoute, w.token, "")
	}
}

func TestNewFeatureWaitsForAllMembers(t *testing.T) {
	t.Parallel()
	w := newWorld(t).found(t)
	members := func(level int) {
		w.update(t, func(tx *state.Tx) error {
			return errors.Join(
				state.Servers.Put(tx, "s2", state.Server{ID: "s2.x", FeatureLevel: level}), state.Leases.Put(tx, "vm-a", catalog.Lease{Lost: true}),
				state.NodeStatuses.Put(tx, "vm-a", catalog.NodeStatus{FeatureLevel: level}), state.NodeStatuses.Put(tx, "left", catalog.NodeStatus{FeatureLevel: 1}))
		})
	}

	// Records of members that have not reconnected since an early release block no feature of the previous release.
	members(1)
	if body := w.as(t, w.token, "PUT", apiPolicy, `{"name":"api"}`, http.StatusOK, nil); strings.Contains(body, "feature level") {
		t.Errorf("a released feature causes a warning: %s", body)
	}

	expires := time.Now().Add(time.Hour).UTC().Format(time.RFC3339)
	resources := `"resources":[{"kind":"intention","spec":{"source":"web","destination":"api","action":"deny",` +
		`"temporary":[{"action":"allow","expires":"` + expires + `"}]}}]`

	members(catalog.MinFeatureLevel)
	if body := w.as(t, w.token, "POST", "/v1/apply", "{"+resources+"}", http.StatusConflict, nil); !strings.Contains(body, "server s2, node vm-a") {
		t.Errorf("the error does not name the members to upgrade: %s", body)
	}

	members(catalog.FeatureLevel)
	// An older version created this cluster, so raising the level limits a downgrade.
	apply := func(options string, wantWarning bool) {
		t.Helper()

		body := w.as(t, w.token, "POST", "/v1/apply", "{"+options+resources+"}", http.StatusOK, nil)
		if strings.Contains(body, "feature level from 9 to 10") != wantWarning {
			t.Errorf("got %s, want a warning: %t", body, wantWarning)
		}
	}

	apply(`"dry_run":true,`, true)
	before := w.state.Snapshot().FeatureLevel()
	apply("", true)
	apply("", false)
	if after := w.state.Snapshot().FeatureLevel(); before != 9 || after != 10 {
		t.Errorf("the level went from %d to %d, want 9 to 10", before, after)
	}
}

func TestEjectionsAreAddedUp(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	sick := catalog.Instance{Service: "api", Node: "vm-b", ID: "sick"}
	w.update(t, func(tx *state.Tx) error {
		err := state.Instances.Put(tx, sick.Key(), sick)
		for node, instance := range map[string]string{"vm-1": "sick", "vm-2": "sick", "vm-3": "other", "lost": "sick"} {
			p := catalog.Problem{Code: catalog.ProblemEjected, Service: "default/api", Node: "vm-b", Instance: instance, Reason: "failures"}
			err = errors.Join(err, state.Leases.Put(tx, node, catalog.Lease{Lost: node == "lost"}),
				state.NodeStatuses.Put(tx, node, catalog.NodeStatus{Problems: []catalog.Problem{p}}))
		}
		return err
	})
	var item client.Item
	var got client.InstanceStatus
	w.do(t, "GET", "/v1/instances/default/api/vm-b/sick", "", http.StatusOK, &item)
	if err := json.Unmarshal(item.Status, &got); err != nil {
		t.Fatal(err)
	}
	if diff := cmp.Diff(&client.Ejected{By: map[string]string{"vm-1": "failures", "vm-2": "failures"}, Callers: 2}, got.Ejected); diff != "" {
		t.Error(diff)
	}
}

func TestExplainKeepsOthersIntentions(t *testing.T) {
	t.Parallel()
	w := newWorld(t).found(t)
	for _, name := range []string{"web", "api", "pay"} {
		w.do(t, "PUT", "/v1/services/default/"+name, `{"name":"`+name+`","ports":[{"name":"http"}]}`, http.StatusOK, nil)
		w.policy(t, name, rule("intention", "default", name, "read"))
	}
	w.do(t, "PUT", "/v1/intentions/default/api/default/web", `{"source":"web","destination":"api","action":"allow"}`, http.StatusOK, nil)
	w.do(t, "PUT", apiRoute, `{"name":"api","rules":[{"to":[{"service":"pay"}]}]}`, http.StatusOK, nil)
	for policy, want := range map[string]int{"web": http.StatusOK, "api": http.StatusForbidden} {
		w.as(t, w.grant(t, policy, policy), "POST", "/v1/explain", `{"source":"web","destination":"api"}`, want, nil)
	}
}

func TestExplainDoesNotRevealWhetherASourceExists(t *testing.T) {
	t.Parallel()

	w := newWorld(t).found(t)
	for _, name := range []string{"api", "idle", "busy"} {
		w.do(t, "PUT", "/v1/services/default/"+name, `{"name":"`+name+`","ports":[{"name":"http"}]}`, http.StatusOK, nil)
	}

	busy := catalog.Instance{Service: "busy", Node: "vm-b", ID: "busy"}
	w.update(t, func(tx *state.Tx) error { return state.Instances.Put(tx, busy.Key(), busy) })
	w.policy(t, "api", rule("intention", "default", "api", "read"))
	token := w.grant(t, "api", "api")

	explain := func(source string) string {
		got := w.as(t, token, "POST", "/v1/explain", `{"source":"`+source+`","destination":"api"}`, http.StatusOK, nil)
		return strings.ReplaceAll(got, source, "SOURCE")
	}

	want := explain("missing")
	for _, source := range []string{"idle", "busy"} {
		if got := explain(source); got != want {
			t.Errorf("got %s\nfor %s, but for a missing service\n%s", got, source, want)
		}
	}
}

// The call to an authorizer is routed and decided like any other.
func TestExplainFollowsTheCallToAnAuthorizer(t *testing.T) {
	t.Parallel()
	const (
		allow    = `"action":"allow"`
		route    = `{"kind":"route","spec":{"name":"authz","rules":[{"to":[{"service":"spare"}]}]}}`
		failover = `{"kind":"service_policy","spec":{"name":"authz","failover":[{"service":"spare"}]}}`
		asked    = "authorizer authz then checks each request"
	)
	for name, c := range map[string]struct{ way, intention, want string }{
		"route":          {route, allow, asked},
		"failover":       {failover, allow, asked},
		"spare denies":   {failover, `"action":"deny"`, "it has no healthy instance"},
		"only the call":  {route, `"rules":[{"action":"allow","path_prefix":"/envoy.service.auth.v3.Authorization/"}]`, asked},
		"only other use": {route, `"rules":[{"action":"allow","methods":["GET"]}]`, "Authorization/Check is denied"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := newWorld(t).found(t)
			for _, name := range []string{"web", "api", "authz", "spare"} {
				w.do(t, "PUT", "/v1/services/default/"+name, `{"name":"`+name+`","ports":[{"name":"rpc","protocol":"grpc"}]}`, http.StatusOK, nil)
			}
			w.do(t, "POST", "/v1/apply", `{"resources":[`+c.way+`,
				{"kind":"service_policy","spec":{"name":"api","ext_authz":{"service":"authz"}}},
				{"kind":"intention","spec":{"source":"web","destination":"api",`+allow+`}},
				{"kind":"intention","spec":{"source":"api","destination":"authz",`+allow+`}},
				{"kind":"intention","spec":{"source":"api","destination":"spare",`+c.intention+`}}]}`, http.StatusOK, nil)
			spare := catalog.Instance{Service: "spare", Node: "vm-b", ID: "spare", Ports: []catalog.InstancePort{{Name: "rpc"}}}
			w.update(t, func(tx *state.Tx) error {
				return errors.Join(state.Instances.Put(tx, spare.Key(), spare),
					state.InstanceStatuses.Put(tx, spare.Key(), catalog.InstanceStatus{Health: catalog.HealthPassing}))
			})
			if got := w.as(t, w.token, "POST", "/v1/explain", `{"source":"web","destination":"api"}`, http.StatusOK, nil); !strings.Contains(got, c.want) {
				t.Errorf("explain lacks %q: %s", c.want, got)
			}
		})
	}
}

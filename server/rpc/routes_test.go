package rpc_test

import (
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/rpc"
	"github.com/meshd/meshd/server/state"
)

const (
	webToOld    = "upstream default/old default/web"
	apiInstance = "other/default/api/instance/vm-b/one"
)

// routeOld sends the requests for the service old to another one.
func (c *cluster) routeOld(to string) catalog.Position {
	return c.update(func(tx *state.Tx) error {
		return state.Routes.PutRaw(tx, name("old"), []byte(`{"name":"old","rules":[{"to":[{"service":"`+to+`"}]}]}`))
	})
}

// await reads until an item of a topic contains a text.
func (a *agent) await(t *testing.T, topic, key, text string) {
	t.Helper()
	for !strings.Contains(a.held[topic][key], text) {
		if err := a.next(); err != nil {
			t.Fatalf("%s is %q, want %q: %v", key, a.held[topic][key], text, err)
		}
	}
}

func (a *agent) applied(at catalog.Position) {
	position := &meshpb.Position{Generation: at.Generation, Revision: at.Revision}
	a.send(&meshpb.SyncRequest{Message: &meshpb.SyncRequest_Applied{Applied: &meshpb.Applied{Proxy: "main", Position: position, Confirmed: position}}})
}

// startRouted returns the agents of web, which calls old, and of api.
func startRouted(t *testing.T) (c *cluster, caller, callee *agent) {
	t.Helper()
	c = start(t, rpc.Config{Lease: time.Minute})
	c.listenInMemory()
	leafA, leafB := c.join("vm-a", "web"), c.join("vm-b", "api")
	register(t, c.dial(leafA), definition(t, "vm-a", web("one"), catalog.HealthPassing))
	register(t, c.dial(leafB), definition(t, "vm-b", api("one"), catalog.HealthPassing))
	c.intention("web", "old", intentions.Allow)
	c.intention("web", "api", intentions.Allow)
	caller, callee = c.connect(leafA, "s1", topicUpstream("web", "old")), c.connect(leafB, "s2", topicIntentions("api"))
	caller.reach(c.routeOld("old"))
	return c, caller, callee
}

func TestRouteComesWithItsDestination(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, caller, callee := startRouted(t)
		at := c.routeOld("api")
		caller.applied(at)
		caller.reach(at)
		if all, _ := c.rpc.Propagation(t.Context(), at, []catalog.Name{name("web")}); all[0].Done() || strings.Contains(caller.held[webToOld]["route"], "api") {
			t.Fatalf("the route did not wait for the proxy of api: %+v, %v", all, caller.held)
		}
		callee.applied(at)
		caller.await(t, webToOld, "route", "api")
		if all, _ := c.rpc.Propagation(t.Context(), at, []catalog.Name{name("web")}); all[0].Done() {
			t.Error("what the caller acknowledged before it had the route counts for the route")
		}
		shown := func(when string, want bool) {
			t.Helper()
			if _, got := caller.held[webToOld][apiInstance]; got != want {
				t.Errorf("%s the topic has %v", when, caller.keys(webToOld))
			}
		}
		shown("in the batch of the route", true)
		for _, service := range []string{"api", "old"} {
			caller.reach(c.intention("web", service, intentions.Deny))
			shown("without an intention to "+service, false)
			caller.reach(c.intention("web", service, intentions.Allow))
			shown("with it again", true)
		}
		caller.reach(c.routeOld("old"))
		shown("after the route", false)
		if left := c.rpc.Callers(name("api")); len(left) > 0 {
			t.Errorf("api is still called by %v", left)
		}
	})
}

func TestRouteDoesNotWaitForEver(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, caller, _ := startRouted(t)
		c.routeOld("api")
		caller.await(t, webToOld, "route", "api")
	})
}

// TestRouteDoesNotHoldOtherNamespaces: the proxy of api never catches up, and another team changes its route meanwhile.
func TestRouteDoesNotHoldOtherNamespaces(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, caller, _ := startRouted(t)
		const topic = "upstream shop/cart default/web"
		cart := catalog.Name{Namespace: "shop", Name: "cart"}
		c.update(func(tx *state.Tx) error {
			i := intentions.Intention{Source: "web", Destination: cart.String(), Action: intentions.Allow}
			key, err := i.Key()
			return errors.Join(err, state.Intentions.Put(tx, key, i))
		})
		other := c.connect(c.join("vm-c", "web"), "s3", &meshpb.Topic{Kind: "upstream", Name: cart.String(), Source: "default/web"})
		c.routeOld("api")
		at := c.update(func(tx *state.Tx) error {
			return state.Routes.PutRaw(tx, cart, []byte(`{"namespace":"shop","name":"cart","rules":[{"match":{"path":"/new"}}]}`))
		})
		other.await(t, topic, "route", "/new")
		if caller.reach(at); strings.Contains(caller.held[webToOld]["route"], "api") {
			t.Error("the route of the other namespace came only with the one that was held back")
		}
	})
}

func TestCallersAreCounted(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, caller, _ := startRouted(t)
		c.intention("cron", "old", intentions.Allow)
		c.connect(c.join("vm-c", "web", "cron"), "s3", topicUpstream("web", "old"), topicUpstream("cron", "old"))
		c.connect(c.join("vm-d", "denied"), "s4", topicUpstream("denied", "old"))
		caller.await(t, webToOld, "callers", `"count":4`) // 3, rounded up
		if nodes := c.rpc.CountCallers(name("old")); nodes != 2 {
			t.Errorf("%d nodes call it, want 2", nodes)
		}

		// A count that all servers share must not outlive its round.
		c.connect(c.join("vm-e", "web", "cron"), "s5", topicUpstream("web", "old"), topicUpstream("cron", "old"))
		caller.await(t, webToOld, "callers", `"count":8`) // 5
		if nodes := c.rpc.CountCallers(name("old")); nodes != 3 {
			t.Errorf("%d nodes call it after one has come, want 3", nodes)
		}
	})
}

package rpc_test

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/fair"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/internal/query"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/rpc"
	"github.com/meshd/meshd/server/state"
)

func TestRegisterUnderAQuota(t *testing.T) {
	t.Parallel()
	c := start(t, rpc.Config{})
	c.listen()
	c.update(func(tx *state.Tx) error {
		return errors.Join(
			state.Clusters.Put(tx, state.Singleton{}, state.Cluster{TrustDomain: trustDomain, FeatureLevel: catalog.FeatureLevel}),
			state.Namespaces.Put(tx, "default", catalog.Namespace{Name: "default", Quota: &catalog.Quota{Services: new(1), Instances: new(2)}}))
	})
	client := c.dial(c.join("vm-a", "web", "api"))
	var all []*meshpb.Registration
	for _, d := range []catalog.Definition{api("1"), api("2"), api("3"), web("1")} {
		all = append(all, definition(t, "vm-a", d, catalog.HealthPassing))
	}
	refusals := register(t, client, all...).GetRefusals()
	if len(c.onA()) != 2 || len(refusals) != 2 || !strings.Contains(refusals[0].GetReason(), "3 instances") || !strings.Contains(refusals[1].GetReason(), "2 services") {
		t.Fatalf("registered %v, refused %v", c.onA(), refusals)
	}
	// Health still changes at the limit, and the agent's retry takes the place of an instance that left.
	next := []*meshpb.Registration{definition(t, "vm-a", api("1"), catalog.HealthCritical), all[2]}
	register(t, client, next...)
	if refusals := register(t, client, next...).GetRefusals(); len(refusals) > 0 || len(c.onA()) != 2 {
		t.Errorf("registered %v, refused %v", c.onA(), refusals)
	}
}

func TestQueriesAreSharedFairly(t *testing.T) {
	t.Parallel()
	c := start(t, rpc.Config{})
	ended := make(chan error, 300)
	tap := func(team string) error {
		began := make(chan struct{}, 1)
		go func() {
			ended <- c.rpc.Ask(fair.WithOwner(t.Context(), fair.Owner{Group: team}), flow.Query{Want: flow.Records}, func(flow.Answer) error {
				began <- struct{}{}
				return nil
			})
		}()
		select {
		case <-began:
			return nil
		case err := <-ended:
			return err
		}
	}
	for range 256 {
		if err := tap("a"); err != nil {
			t.Fatal(err)
		}
	}
	if err := tap("a"); !errors.Is(err, query.ErrTooManyQueries) {
		t.Fatalf("one more of the same team: %v", err)
	}
	for _, ctx := range []context.Context{t.Context(), fair.WithOwner(t.Context(), fair.Owner{Group: "b"})} {
		if err := c.rpc.Ask(ctx, flow.Query{Want: flow.Denials}, func(flow.Answer) error { return nil }); err != nil {
			t.Fatal(err)
		}
	}
	if err := <-ended; !errors.Is(err, fair.ErrPreempted) {
		t.Errorf("team a's oldest tap ended with %v", err)
	}
}

func TestQueriesCarryTheirOwner(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, a, _ := pair(t)
		owner := fair.Owner{Group: "team", Member: "token"}
		query := encode(t, flow.Query{Want: flow.Records, Owner: owner})
		go func() { _ = c.rpc.ServeAsk(t.Context(), query, func([]byte) error { return nil }) }()
		if _, q := a.asked(); q.Owner != owner {
			t.Errorf("the agent got a query of %+v", q.Owner)
		}
	})
}

func TestAHostThatPreemptsATapIsReported(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, a, b := pair(t)
		tap := c.untilAsked(t, flow.Query{Want: flow.Records})
		id, _ := a.asked()
		a.answer(id, flow.Answer{Caught: true})
		b.answer(id, flow.Answer{Caught: true})
		soon(t, "the tap starts", func() bool { return len(tap.all()) > 0 })
		b.answer(id, flow.Answer{Done: true, Error: "preempted"})
		soon(t, "the host is named", func() bool {
			return slices.ContainsFunc(tap.all(), func(a flow.Answer) bool { return slices.Contains(a.Silent, "vm-b: preempted") })
		})
	})
}

package alert

import (
	"fmt"
	"log/slog"
	"slices"
	"testing"
	"time"

	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/lifecycle"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
)

func TestNodeIsBlamedOnlyIfManyOfItsServicesSuffer(t *testing.T) {
	for running, wantCause := range map[int]string{2: "node_degraded/b", 4: "node_degraded/b", 5: "", 14: ""} {
		graph := &callGraph{}
		for range running {
			attempts := map[string]*flow.Counts{"b": {Requests: 100}, "c": {Requests: 100}}
			graph.services = append(graph.services, &service{byNode: attempts})
		}

		var alerts []client.Alert
		findings := map[string]*finding{}

		for i := range 2 {
			name := fmt.Sprint("default/service-", i)
			alerts = append(alerts, client.Alert{ID: name, Service: name})
			findings[name] = &finding{node: "b"}
		}

		if cause := groupByNode(alerts, findings, graph)[0].CausedBy; cause != wantCause {
			t.Errorf("2 of %d services fail on the node: the cause is %q, want %q", running, cause, wantCause)
		}
	}
}

func TestAvoidedInstanceStaysAnAlert(t *testing.T) {
	const service = "default/api"

	isSlow := []condition{slowing.condition(service)}
	slow := finding{Alert: identified(client.Alert{Code: "slow", Service: service}), explains: isSlow}
	trend := finding{Alert: slowing.alert(service), dueTo: isSlow, node: "b", lasting: true, lingers: maxEjection, outlives: slow.ID}

	a, start := &analyzer{}, time.Now()

	seen, both := a.judge([]finding{slow, trend}, &recollection{}, start)
	if !slices.ContainsFunc(both, func(alert client.Alert) bool { return alert.CausedBy == slow.ID }) {
		t.Fatalf("the trend isn't a symptom of the slow instance: %+v", both)
	}

	// The load balancer has stopped sending calls to the instance, so the last 30 seconds show nothing.
	states := lifecycle.Table{slow.ID: {Memo: seen[slow.ID].Memo, Progress: lifecycle.Progress{Last: start}}}
	empty, now := state.New(store.NewMemory(), slog.New(slog.DiscardHandler)).Snapshot(), start.Add(time.Minute)

	_, later := a.judge([]finding{trend}, recollect(states, empty, now), now)
	if len(later) != 1 || later[0].ID != trend.ID {
		t.Errorf("got %+v, want the trend", later)
	}
}

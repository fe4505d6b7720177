package flowhistory_test

import (
	"context"
	"maps"
	"testing"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/server/flowhistory"
	"github.com/meshd/meshd/server/internal/query"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestOnlyAllowedCallersCount(t *testing.T) {
	t.Parallel()
	st := stateWith(t, `"action":"allow"`)
	for source, want := range map[spiffe.ID]int{web: 1, spiffe.Service(trustDomain, "other", "web"): 0} {
		w := flow.Window{By: flow.ByService, Destination: "default/api", Since: time.Now().Add(-time.Minute)}
		report, err := flowhistory.New(seenFrom(st, source, "GET /")).ReportAllowed(t.Context(), w)
		if check.NoError(t, err); len(report.Flows) != want {
			t.Errorf("calls from %s give %+v, want %d flows", source, report.Flows, want)
		}
	}
}

func TestCallersNeedAHostOfTheService(t *testing.T) {
	t.Parallel()
	st, instance := stateWith(t, `"action":"allow"`), catalog.Instance{Service: "api", ID: "api", Node: "vm-1"}
	_, err := st.Update(t.Context(), func(tx *state.Tx) error { return state.Instances.Put(tx, instance.Key(), instance) })
	check.NoError(t, err)
	for responding, want := range map[string]map[catalog.Name]bool{"vm-1": {flow.Service(web): true}, "vm-2": nil} {
		cfg := seen(st, "GET /")
		recall := cfg.Recall
		cfg.Recall = func(ctx context.Context, q tally.Question) (query.Recalled, error) {
			got, err := recall(ctx, q)
			got.Answered = map[string]tally.Remark{responding: {}}
			return got, err
		}
		if got, known := flowhistory.New(cfg).Callers(t.Context(), instance.Ref()); !maps.Equal(got, want) || known != (want != nil) {
			t.Errorf("with %s responding: %v, known = %v", responding, got, known)
		}
	}
}

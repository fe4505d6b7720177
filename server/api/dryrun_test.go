package api_test

import (
	"fmt"
	"net/http"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/intercept"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

// compare sends a request to its dry-run route and then to the real one, and requires the same changes and warnings.
func (w *world) compare(t *testing.T, method, path string) (dry client.Result) {
	t.Helper()

	before := w.state.Snapshot().Position()
	w.do(t, method, intercept.DryRunPath(path), "", http.StatusOK, &dry)

	if after := w.state.Snapshot().Position(); after != before || !dry.DryRun {
		t.Fatalf("the dry run moved the state from %s to %s, and returned %+v", before, after, dry)
	}

	var actual client.Result
	w.do(t, method, path, "", http.StatusOK, &actual)

	if diff := cmp.Diff(dry.Changes, actual.Changes) + cmp.Diff(dry.Warnings, actual.Warnings); diff != "" {
		t.Errorf("-dry +real:\n%s", diff)
	}

	return dry
}

func TestDrainWarnsIfTheOtherProxyIsDown(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	w.host(t, "vm-b", catalog.Problem{Code: catalog.ProblemProxyDown, Severity: catalog.SeverityDown, Text: "no proxy"})
	w.instances(t, "vm-a/api", "vm-b/api")

	result := w.compare(t, http.MethodPut, "/v1/nodes/vm-a/drain")
	if diff := cmp.Diff([]string{"service api has no healthy instance on another node"}, result.Warnings); diff != "" {
		t.Error(diff)
	}
}

func TestDryRunOfSeveralTransactions(t *testing.T) {
	t.Parallel()
	w := newWorld(t)

	const count = 12
	for i := range count {
		w.instances(t, fmt.Sprint("vm-a/i", i))
	}
	w.update(t, func(tx *state.Tx) error { return state.Leases.Put(tx, "vm-a", catalog.Lease{Lost: true}) })

	if result := w.compare(t, http.MethodPost, "/v1/nodes/vm-a/leave"); len(result.Changes) != count || len(result.Warnings) != 1 {
		t.Errorf("got %+v, want %d deletions and one warning", result, count)
	}
}

func TestDryRunIsAuditedAndIssuesNothing(t *testing.T) {
	t.Parallel()
	w := newWorld(t)

	var token client.NewToken
	w.do(t, http.MethodPost, "/v1/dry-run/tokens", `{"policies":["admin"]}`, http.StatusOK, &token)
	if token.Secret != "" {
		t.Error("the dry run returned a secret")
	}

	records := w.accounts()
	if last := records[len(records)-1]; last.Route != "/v1/dry-run/tokens" || last.Detail != "dry run" || last.Revision != 0 {
		t.Errorf("got the audit record %+v", last)
	}

	w.as(t, w.grant(t, "reader", "read-only"), http.MethodPost, "/v1/dry-run/tokens", `{"policies":["read-only"]}`, http.StatusForbidden, nil)
	w.do(t, http.MethodPut, "/v1/dry-run/snapshot", "", http.StatusNotFound, nil)
}

func TestDryRunOfPromotionReportsThePercentage(t *testing.T) {
	t.Parallel()
	w := newWorld(t).found(t)
	w.instances(t, "vm-a/old", "vm-b/new")
	w.update(t, func(tx *state.Tx) error {
		key := catalog.InstanceKey{Service: catalog.Name{Namespace: "default", Name: "api"}, Node: "vm-b", ID: "new"}
		instance, _ := state.Instances.Get(tx, key)
		instance.Value.Meta = map[string]string{"version": "v2"}

		return state.Instances.Put(tx, key, instance.Value)
	})
	w.do(t, http.MethodPut, "/v1/rollouts/default/api", `{"name":"api","to":{"version":"v2"},"steps":[5,50,100]}`, http.StatusOK, nil)

	var dry struct {
		Changes []struct{ After struct{ Percent float64 } }
	}
	w.do(t, http.MethodPost, "/v1/dry-run/rollouts/default/api/promote", "", http.StatusOK, &dry)
	w.do(t, http.MethodPost, "/v1/rollouts/default/api/promote", "", http.StatusOK, nil)

	actual := status[struct{ Percent float64 }](t, w, "/v1/rollouts/default/api")
	if actual.Percent == 0 || dry.Changes[0].After != actual {
		t.Errorf("the dry run returned %+v, but the promotion led to %+v", dry, actual)
	}
}

package api_test

import (
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/tests/testutil/check"
)

const apiRollout = "/v1/rollouts/default/api"

// newVersions returns a mesh in which api has a healthy instance of each version.
func newVersions(t *testing.T, versions ...string) *world {
	t.Helper()

	w := newWorld(t).found(t)
	for _, version := range versions {
		w.instances(t, "vm/"+version)
		w.update(t, func(tx *state.Tx) error {
			key := catalog.InstanceKey{Service: catalog.Name{Namespace: "default", Name: "api"}, Node: "vm", ID: version}
			instance, _ := state.Instances.Get(tx, key)
			instance.Value.Meta = map[string]string{"version": version}

			return state.Instances.Put(tx, key, instance.Value)
		})
	}

	return w
}

func (w *world) rollOut(t *testing.T, version string) (result client.Result) {
	t.Helper()
	w.do(t, http.MethodPut, apiRollout, fmt.Sprintf(`{"name":"api","to":{"version":%q}}`, version), http.StatusOK, &result)

	return result
}

func (w *world) rolloutStatus(t *testing.T) traffic.RolloutStatus {
	t.Helper()

	var item struct{ Status traffic.RolloutStatus }
	w.do(t, http.MethodGet, apiRollout, "", http.StatusOK, &item)

	return item.Status
}

func TestRolloutActionsNameTheirRollout(t *testing.T) {
	t.Parallel()
	w := newVersions(t, "v1", "v2", "v3")
	api, service := w.client(t), catalog.Name{Namespace: "default", Name: "api"}

	replaced, current := w.rollOut(t, "v2").Changes[0].Revision, w.rollOut(t, "v3").Changes[0].Revision

	for _, action := range []client.RolloutAction{client.RolloutPause, client.RolloutResume, client.RolloutPromote, client.RolloutUndo} {
		before := w.rolloutStatus(t)

		_, err := api.Steer(t.Context(), service, action, client.SteerRequest{Revision: replaced})
		if client.CodeOf(err) != client.CodeConflict || len(w.rolloutStatus(t).Log) != len(before.Log) {
			t.Errorf("%s of a replaced rollout: %v, with the history %v", action, err, w.rolloutStatus(t).Log)
		}

		check.Must(api.Steer(t.Context(), service, action, client.SteerRequest{Revision: current}))
	}

	w.do(t, http.MethodPost, apiRollout+"/resume?state=paused", "", http.StatusConflict, nil)

	if got := w.rolloutStatus(t).State; got != traffic.Returned {
		t.Errorf("resuming a pause restarted a rollout that had rolled back: it is %s", got)
	}

	for range 2 { // a retry is harmless
		w.do(t, http.MethodPost, apiRollout+"/resume?state=returned", "", http.StatusOK, nil)
	}

	for _, query := range []string{"revision=", "revision=0", "revision=x", "state=", "state=stopped"} {
		w.do(t, http.MethodPost, apiRollout+"/pause?"+query, "", http.StatusBadRequest, nil)
	}

	w.do(t, http.MethodPost, apiRollout+"/pause", "", http.StatusOK, nil)
}

func TestRolloutReportsItsStart(t *testing.T) {
	t.Parallel()

	warns := func(result client.Result) bool {
		return slices.ContainsFunc(result.Warnings, func(text string) bool { return result.WarningCodes[text] == client.WarningAlreadyServing })
	}

	if result := newVersions(t, "v1").rollOut(t, "v1"); !warns(result) {
		t.Errorf("a rollout to the version that serves has the warnings %q", result.Warnings)
	}

	w := newVersions(t, "v1", "v2")
	if result := w.rollOut(t, "v2"); warns(result) {
		t.Errorf("an ordinary rollout has the warnings %q", result.Warnings)
	}

	if status := w.rolloutStatus(t); status.OldFigures.Instances != 1 || status.NewFigures.Instances != 1 {
		t.Errorf("a new rollout counts %+v and %+v, want one instance each", status.OldFigures, status.NewFigures)
	}
}

func TestWriteMatchesItsDryRun(t *testing.T) {
	t.Parallel()
	w := newWorld(t).found(t)

	const enforce = "/v1/intentions/enforce"

	observe := func(source string) {
		spec := fmt.Sprintf(`{"source":%q,"destination":"api","action":"deny","mode":"observe"}`, source)
		w.do(t, http.MethodPut, "/v1/intentions/default/api/default/"+source, spec, http.StatusOK, nil)
	}
	review := func(path, body string) string {
		var dry client.Result
		w.do(t, http.MethodPost, path, `{"dry_run":true,`+body[1:], http.StatusOK, &dry)

		return path + "?digest=" + dry.Digest
	}

	observe("web")
	stale := review(enforce, `{"destination":"api"}`)
	observe("batch")

	w.do(t, http.MethodPost, stale, `{"destination":"api"}`, http.StatusConflict, nil)
	w.do(t, http.MethodPost, enforce+"?digest=", `{"destination":"api"}`, http.StatusBadRequest, nil)

	const allow = `{"resources":[{"kind":"intention","spec":{"source":"web","destination":"api","action":"allow"}}]}`

	stale = review("/v1/apply", allow)
	w.do(t, http.MethodPost, review(enforce, `{"destination":"api"}`), `{"destination":"api"}`, http.StatusOK, nil)
	w.do(t, http.MethodPost, stale, allow, http.StatusConflict, nil)
	w.do(t, http.MethodPost, review("/v1/apply", allow), allow, http.StatusOK, nil)
}

func TestUndrainNamesItsDrain(t *testing.T) {
	t.Parallel()
	w := newVersions(t, "v1")

	const path = "/v1/nodes/vm/drain"

	drain := func(reason string, at time.Time) string {
		w.clock.Store(&at)
		w.do(t, http.MethodPut, path, fmt.Sprintf(`{"reason":%q}`, reason), http.StatusOK, nil)

		var node struct {
			Status struct {
				Since string `json:"drain_since"`
			}
		}
		w.do(t, http.MethodGet, "/v1/nodes/vm", "", http.StatusOK, &node)

		return path + "?since=" + url.QueryEscape(node.Status.Since)
	}

	first, second := drain("reboot", time.Now()), drain("new disk", time.Now().Add(time.Minute))

	w.do(t, http.MethodDelete, first, "", http.StatusConflict, nil)
	w.do(t, http.MethodDelete, second, "", http.StatusOK, nil)
}

func TestJoinTokenForNewNode(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	w.addHost(t, "", "vm", time.Now().Add(time.Hour), "web")

	w.do(t, http.MethodPost, "/v1/join-tokens", `{"node":"vm","new_node":true}`, http.StatusConflict, nil)

	if count := state.JoinTokens.Len(w.state.Snapshot()); count > 0 {
		t.Errorf("the rejected request left %d tokens", count)
	}

	for _, body := range []string{`{"node":"vm"}`, `{"node":"vm","new_node":true,"replace":true}`, `{"node":"other","new_node":true}`} {
		w.do(t, http.MethodPost, "/v1/join-tokens", body, http.StatusOK, nil)
	}
}

package api_test

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/incident"
	"github.com/meshd/meshd/server/internal/lifecycle"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/tests/testutil/check"
)

// An incidentWorld has a failure of shop/db, which affects shop/web and, through other/cache, default/api-1.
type incidentWorld struct {
	*world
	tokens map[string]string
	// id is the incident's ID.
	id string
}

func newIncidentWorld(t *testing.T) *incidentWorld {
	t.Helper()

	w := &incidentWorld{world: newWorld(t)}
	w.tokens = w.team(t)

	w.update(t, func(tx *state.Tx) error {
		return state.Clusters.Put(tx, state.Singleton{}, state.Cluster{TrustDomain: trustDomain, FeatureLevel: 1})
	})

	w.policy(t, "both", rule("service", "shop", "*", "read"), rule("service", "default", "*", "write"))
	w.tokens["both"] = w.grant(t, "both", "both")

	w.alerts.worse = []client.Alert{
		{ID: "db", Code: "errors", Severity: client.FactWarn, Service: "shop/db"},
		{ID: "web", Code: "errors", Severity: client.FactWarn, Service: "shop/web", CausedBy: "db", Path: "shop/db → shop/web"},
		{ID: "api", Code: "errors", Severity: client.FactFail, Service: "default/api-1", CausedBy: "db", Path: "shop/db → other/cache → default/api-1"},
	}
	w.observe(w.alerts.worse, time.Now(), &incident.Marks{})
	recorded, _ := w.incidents.LastAlert("db")
	w.id = recorded.Incident

	return w
}

// observe records a scan that finds the alerts.
func (w *incidentWorld) observe(alerts []client.Alert, at time.Time, marks *incident.Marks) {
	seen := map[string]lifecycle.Observation{}
	for _, a := range alerts {
		seen[a.ID] = lifecycle.Observation{Evidence: lifecycle.Bad, Alert: a}
	}

	w.incidents.Record(w.incidents.States(time.Now()).Step(seen, false, 0, at), true, marks)
}

// resolve ends all alerts.
func (w *incidentWorld) resolve() {
	w.observe(nil, time.Now().Add(lifecycle.Warmup), incident.MarksOf(w.state.Snapshot(), time.Now()))
}

// request checks the status of a request, and returns the response.
func (w *incidentWorld) request(t *testing.T, who, method, path, body string, want int) string {
	t.Helper()

	status, response := call(t, method, w.url+path, w.tokens[who], body)
	if status != want {
		t.Fatalf("%s %s by %s: got %d %s, want %d", method, path, who, status, response, want)
	}

	return response
}

// expectMarked checks which active alerts are acknowledged or silenced.
func (w *incidentWorld) expectMarked(t *testing.T, want ...string) {
	t.Helper()

	var active client.Alerts
	w.do(t, http.MethodGet, "/v1/alerts", "", http.StatusOK, &active)

	var got []string
	for _, a := range active.Alerts {
		if a.Acknowledged != nil {
			got = append(got, a.ID+" acknowledged")
		}
		if a.Silenced != nil {
			got = append(got, a.ID+" silenced")
		}
	}

	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("marked alerts (-want +got):\n%s", diff)
	}
}

func TestIncidentsAreFilteredPerReader(t *testing.T) {
	t.Parallel()
	w := newIncidentWorld(t)

	for who, want := range map[string]string{
		"read-only": "fail db, api (shop/db → other/cache → default/api-1), web (shop/db → shop/web)",
		"both":      "fail db, api (shop/db → … → default/api-1), web (shop/db → shop/web)",
		"shop":      "warn db writable, web (shop/db → shop/web)",
		"api":       "fail api writable",
		"powerless": "",
	} {
		var list client.Incidents
		w.as(t, w.tokens[who], http.MethodGet, "/v1/incidents", "", http.StatusOK, &list)

		got := ""
		for _, one := range list.Incidents {
			got += one.Severity + " " + one.Cause.ID + one.Cause.CausedBy + one.Cause.Path
			if one.Writable {
				got += " writable"
			}
			for _, symptom := range one.Symptoms {
				got += fmt.Sprintf(", %s (%s)", symptom.ID, symptom.Path)
			}
		}

		if got != want || list.Total != len(list.Incidents) {
			t.Errorf("%s sees %q of %d, want %q", who, got, list.Total, want)
		}
	}

	w.request(t, "api", http.MethodGet, "/v1/incidents/"+w.id, "", http.StatusNotFound)
	if got := w.request(t, "api", http.MethodGet, "/v1/incidents?service=shop/db", "", http.StatusOK); !strings.Contains(got, `"total":0`) {
		t.Errorf("a filter reveals the hidden cause: %s", got)
	}
}

func TestIncidentQueries(t *testing.T) {
	t.Parallel()
	w := newIncidentWorld(t)

	w.resolve()
	w.observe([]client.Alert{{ID: "node", Node: "x1"}}, time.Now().Add(2*lifecycle.Warmup), &incident.Marks{})

	later := time.Now().Add(lifecycle.Warmup).UTC().Format(time.RFC3339)
	for query, want := range map[string]string{
		"": "2 node db", "limit=1": "2 node", "state=open": "1 node", "state=resolved": "1 db", "service=api-1": "1 db", "service=other/*": "0",
		"since=" + later: "1 node", "until=" + later: "1 db", "until=1h": "0",
	} {
		var list client.Incidents
		w.do(t, http.MethodGet, "/v1/incidents?"+query, "", http.StatusOK, &list)

		got := fmt.Sprint(list.Total)
		for _, one := range list.Incidents {
			got += " " + one.Cause.ID
		}

		if got != want {
			t.Errorf("%q: got %q, want %q", query, got, want)
		}
	}

	for _, query := range []string{"state=firing", "since=yesterday", "limit=-1", "service=A!", "kind=errors"} {
		w.request(t, "admin", http.MethodGet, "/v1/incidents?"+query, "", http.StatusBadRequest)
	}
}

func TestAcknowledgments(t *testing.T) {
	t.Parallel()
	w := newIncidentWorld(t)
	path := "/v1/incidents/" + w.id + "/acknowledgment"

	w.request(t, "api", http.MethodPut, path, "", http.StatusNotFound)
	w.request(t, "both", http.MethodPut, path, "", http.StatusForbidden)
	w.request(t, "shop", http.MethodPut, path, `{"duration": "31d"}`, http.StatusBadRequest)

	w.request(t, "shop", http.MethodPut, path, "", http.StatusOK)
	w.expectMarked(t, "db acknowledged", "web acknowledged")

	symptom, _ := w.incidents.LastAlert("web")
	w.request(t, "both", http.MethodDelete, path, "", http.StatusForbidden)
	w.request(t, "shop", http.MethodDelete, "/v1/incidents/"+symptom.Incident+"/acknowledgment", "", http.StatusConflict)
	w.request(t, "shop", http.MethodDelete, path, "", http.StatusOK)
	w.expectMarked(t)

	w.request(t, "shop", http.MethodPut, path, `{"comment": "restarting\n\u001bdb"}`, http.StatusOK)
	w.resolve()

	if got := w.request(t, "shop", http.MethodGet, "/v1/incidents/"+w.id, "", http.StatusOK); !strings.Contains(got, `"comment":"restarting db"`) {
		t.Errorf("the resolved incident is %s", got)
	}
	w.request(t, "shop", http.MethodPut, path, "", http.StatusConflict)

	// The next occurrence needs its own acknowledgment.
	w.observe(w.alerts.worse, time.Now().Add(time.Hour), &incident.Marks{})
	w.expectMarked(t)
}

func TestSilencesCoverOnlyWhatTheirAuthorCanWrite(t *testing.T) {
	t.Parallel()
	w := newIncidentWorld(t)

	for _, test := range []struct {
		who, target string
		status      int
		want        []string
	}{
		{"shop", `"alert": "db"`, http.StatusOK, []string{"db silenced", "web silenced"}},
		{"shop", `"service": "shop/db"`, http.StatusOK, []string{"db silenced", "web silenced"}},
		{"admin", `"alert": "db"`, http.StatusOK, []string{"db silenced", "web silenced", "api silenced"}},
		{"api", `"alert": "api"`, http.StatusOK, []string{"api silenced"}},
		{"api", `"node": "x1"`, http.StatusOK, []string{"node silenced"}},
		{"admin", `"node": "o1"`, http.StatusOK, []string{"service silenced"}},
		// Calls from shop/web to api-1 concern both teams.
		{"api", `"service": "api-1"`, http.StatusOK, []string{"api silenced"}},
		{"api", `"alert": "edge"`, http.StatusForbidden, nil},
		{"shop", `"alert": "edge"`, http.StatusForbidden, nil},
		{"both", `"alert": "db"`, http.StatusForbidden, nil},
		{"shop", `"service": "api-1"`, http.StatusForbidden, nil},
		{"shop", `"node": "x1"`, http.StatusForbidden, nil},
		{"read-only", `"alert": "server"`, http.StatusForbidden, nil},
		{"api", `"alert": "db"`, http.StatusNotFound, nil},
		{"admin", `"alert": "typo"`, http.StatusNotFound, nil},
		{"admin", `"alert": "db", "node": "x1"`, http.StatusBadRequest, nil},
		{"admin", `"service": "shop/*"`, http.StatusBadRequest, nil},
		{"admin", `"alert": "db", "comment": "` + strings.Repeat("x", client.MaxComment+1) + `"`, http.StatusBadRequest, nil},
	} {
		t.Log(test.who, test.target)
		w.request(t, test.who, http.MethodPost, "/v1/silences", `{"duration": "1h", `+test.target+`}`, test.status)
		w.expectMarked(t, test.want...)

		for _, id := range state.Silences.Keys(w.state.Snapshot()) {
			w.request(t, "powerless", http.MethodDelete, "/v1/silences/"+id, "", http.StatusNotFound)
			w.request(t, "read-only", http.MethodDelete, "/v1/silences/"+id, "", http.StatusForbidden)
			w.request(t, test.who, http.MethodDelete, "/v1/silences/"+id, "", http.StatusOK)
		}
	}

	w.request(t, "admin", http.MethodPost, "/v1/silences", `{"alert": "db"}`, http.StatusBadRequest)
}

func TestMarksDontRevealAHiddenCause(t *testing.T) {
	t.Parallel()
	w := newIncidentWorld(t)

	w.request(t, "admin", http.MethodPost, "/v1/silences", `{"service": "shop/db", "duration": "1h", "comment": "secret"}`, http.StatusOK)
	w.request(t, "admin", http.MethodPut, "/v1/incidents/"+w.id+"/acknowledgment", `{"comment": "secret"}`, http.StatusOK)

	checkPath := func(path string, marked bool) {
		got := w.request(t, "api", http.MethodGet, path, "", http.StatusOK)
		if strings.Contains(got, "secret") || strings.Contains(got, "shop/db") || strings.Contains(got, w.id) {
			t.Errorf("%s reveals the cause: %s", path, got)
		}
		if marked != (strings.Contains(got, `"silenced":{"by"`) && strings.Contains(got, `"acknowledged":{"by"`)) {
			t.Errorf("%s has the wrong marks: %s", path, got)
		}

		if got := w.request(t, "shop", http.MethodGet, path, "", http.StatusOK); !strings.Contains(got, "secret") {
			t.Errorf("%s hides the comment from the cause's team: %s", path, got)
		}
	}

	checkPath("/v1/alerts", true)
	checkPath("/v1/incidents", true)
	checkPath("/v1/silences", false)

	w.resolve()
	checkPath("/v1/incidents", true)
}

func TestSilencesAreBoundedAndCleanedUp(t *testing.T) {
	t.Parallel()
	w := newIncidentWorld(t)

	var first client.Silence
	w.as(t, w.tokens["shop"], http.MethodPost, "/v1/silences", `{"alert": "db", "duration": "1h"}`, http.StatusOK, &first)

	expired, _ := state.Silences.Get(w.state.Snapshot(), first.ID)
	expired.Value.Alert, expired.Value.Mark.Until = "edge", time.Now().Add(-time.Second)

	for batch := range 20 {
		w.update(t, func(tx *state.Tx) error {
			for i := range 50 {
				check.NoError(t, state.Silences.Put(tx, fmt.Sprint(batch, "-", i), expired.Value))
			}

			return nil
		})
	}

	const another = `{"service": "shop/web", "duration": "1h"}`
	w.request(t, "shop", http.MethodPost, "/v1/silences", another, http.StatusConflict)
	w.request(t, "shop", http.MethodPost, "/v1/silences", `{"alert": "db", "duration": "2h"}`, http.StatusOK)
	w.request(t, "api", http.MethodPost, "/v1/silences", `{"service": "api-2", "duration": "1h"}`, http.StatusOK)
	w.request(t, "api", http.MethodPost, "/v1/silences", `{"service": "api-3", "duration": "1h"}`, http.StatusOK)

	check.NoError(t, w.incidents.CleanUp(t.Context(), w.state))
	if got := state.Silences.Len(w.state.Snapshot()); got != 3 {
		t.Errorf("%d silences are left, want 3", got)
	}

	w.request(t, "shop", http.MethodPost, "/v1/silences", another, http.StatusOK)
}

func TestMarksAreAudited(t *testing.T) {
	t.Parallel()
	w := newIncidentWorld(t)
	path := "/v1/incidents/" + w.id + "/acknowledgment"

	var silence client.Silence
	w.as(t, w.tokens["shop"], http.MethodPost, "/v1/silences", `{"alert": "db", "duration": "1h", "comment": "known bug"}`, http.StatusOK, &silence)
	w.request(t, "shop", http.MethodDelete, "/v1/silences/"+silence.ID, "", http.StatusOK)
	w.request(t, "shop", http.MethodPut, path, "", http.StatusOK)
	w.request(t, "shop", http.MethodDelete, path, "", http.StatusOK)
	w.request(t, "both", http.MethodPut, path, "", http.StatusForbidden)

	want := []string{
		"allowed write service shop/db: silenced alert db until " + silence.Until.Format(time.RFC3339) + ": known bug",
		"allowed write service shop/db: deleted the silence of alert db by " + silence.By,
		"allowed write service shop/db: acknowledged alert db until ",
		"allowed write service shop/db: removed the acknowledgment of alert db",
		"denied write service shop/db: ",
	}

	records := w.accounts()
	if len(records) != len(want) {
		t.Fatalf("got the audit records %+v", records)
	}

	for i, r := range records {
		if got := fmt.Sprintf("%s %s %s %s/%s: %s", r.Outcome, r.Verb, r.Resource, r.Namespace, r.Name, r.Detail); !strings.HasPrefix(got, want[i]) {
			t.Errorf("got the audit record %q, want %q", got, want[i])
		}
	}
}

package api_test

import (
	"context"
	"encoding/json"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/meshd/meshd/server/client"
)

// standInAlerts has one alert for each kind of subject, after those that are worse.
type standInAlerts struct{ worse []client.Alert }

func (standInAlerts) Test(context.Context, string) []client.Delivery { return nil }

func (s standInAlerts) Alerts(context.Context) []client.Alert {
	return slices.Concat(s.worse, []client.Alert{
		{ID: "server", Server: "s1"},
		{ID: "node", Node: "x1"},
		{ID: "service", Service: "shop/cart", Node: "o1"},
		{ID: "edge", Service: "default/api-1", Source: "shop/web"},
		{ID: "foreign", Service: "other/db", Source: "spiffe://other.test/ns/shop/svc/web"},
		{ID: "intention", Code: "intention", Service: "*/*"},
	})
}

func TestAlertsAreScoped(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	tokens := w.team(t)
	for who, want := range map[string]string{"read-only": "server node service edge foreign intention", "shop": "service edge", "api": "node edge", "powerless": ""} {
		var all client.Alerts
		if status, body := call(t, http.MethodGet, w.url+"/v1/alerts", tokens[who], ""); status != http.StatusOK || json.Unmarshal([]byte(body), &all) != nil {
			t.Fatalf("%s: %d %s", who, status, body)
		}
		var ids []string
		for _, a := range all.Alerts {
			ids = append(ids, a.ID)
		}
		if got := strings.Join(ids, " "); got != want {
			t.Errorf("%s sees %q, want %q", who, got, want)
		}
	}
}

func TestEveryReaderLearnsThatAlertsAreStale(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	w.alerts.worse = []client.Alert{{ID: "stale", Code: "stale", Severity: client.FactWarn}}

	_, body := call(t, http.MethodGet, w.url+"/v1/alerts", w.team(t)["shop"], "")
	if !strings.Contains(body, `"stale"`) {
		t.Errorf("the team sees %s", body)
	}
}

func TestHiddenCausesStayHidden(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	w.alerts.worse = []client.Alert{
		{ID: "errors/other/db", Service: "other/db"},
		{ID: "orphan", Service: "shop/web", CausedBy: "errors/other/db", Path: "other/db → shop/web"},
		{ID: "symptom", Service: "shop/web", CausedBy: "service", Path: "shop/cart → other/a → other/b → shop/web"},
	}
	_, body := call(t, http.MethodGet, w.url+"/v1/alerts", w.team(t)["shop"], "")
	if strings.Contains(body, "other/") || strings.Count(body, "caused_by") != 1 || !strings.Contains(body, "orphan") || !strings.Contains(body, "shop/cart → … → shop/web") {
		t.Errorf("the team sees %s", body)
	}
}

func TestAlertsSuggestOnlyReadableNames(t *testing.T) {
	t.Parallel()

	w := newWorld(t)
	w.do(t, "PUT", "/v1/services/default/taxes", `{"name":"taxes"}`, 200, nil)
	w.alerts.worse = []client.Alert{{ID: "typo", Code: "denied", Service: "default/taxs", Source: "default/web"}}

	for readable, want := range map[string]bool{"tax*": true, "taxs": false, "web": false} {
		name := strings.TrimSuffix(readable, "*")
		w.policy(t, name, rule("service", "default", readable, "read"))

		_, body := call(t, http.MethodGet, w.url+"/v1/alerts", w.grant(t, name, name), "")
		if !strings.Contains(body, "typo") || strings.Contains(body, "taxes") != want {
			t.Errorf("a reader of %s sees %s", readable, body)
		}
	}
}

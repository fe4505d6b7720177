package api_test

import (
	"context"
	"net/http"
	"strings"
	"testing"

	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
)

func TestActivityRespectsPermissions(t *testing.T) {
	t.Parallel()

	w := newWorld(t)
	w.alerts.worse = []client.Alert{
		{ID: "cause", Service: "other/db", Severity: client.FactFail, Summary: "db is down"},
		{ID: "symptom", Service: "shop/cart", Severity: client.FactFail, Summary: "cart is slow", CausedBy: "cause"},
	}

	tokens := w.team(t)
	w.policy(t, "rules", rule("intention", "shop", "*", "read"))
	tokens["rules"] = w.grant(t, "rules", "rules")

	w.do(t, "PUT", "/v1/namespaces/shop", `{"name":"shop"}`, 200, nil)
	w.do(t, "PUT", "/v1/services/shop/cart", `{"namespace":"shop","name":"cart"}`, 200, nil)
	w.do(t, "PUT", "/v1/services/default/web", `{"name":"web"}`, 200, nil)

	for _, row := range []struct {
		who, query string
		taps       bool
		has, lacks string
	}{
		{"admin", "", false, `"works"`, `"now"`},
		{"admin", "?now=true", true, "cart is slow; root cause: db is down", "bank"},
		{"read-only", "?now=true", false, "web → shop/cart in the last minute", "GET"},
		{"shop", "?now=true", true, "cart is slow", "db is down"},
		{"shop", "?now=true", true, "some calls may be missing", "vm-b"},
		{"rules", "?now=true", false, `"verdict":"no-evidence","summary":"recent calls are unknown"`, "cart is slow"},
	} {
		tapped := make(chan struct{}, 1)
		w.fleet.ask.Store(new(func(context.Context, flow.Query, func(flow.Answer) error) error {
			tapped <- struct{}{}
			return nil
		}))

		status, body := call(t, http.MethodPost, w.url+"/v1/explain"+row.query, tokens[row.who], `{"source":"web","destination":"shop/cart"}`)
		if status != http.StatusOK || !strings.Contains(body, row.has) || strings.Contains(body, row.lacks) || row.taps != (len(tapped) > 0) {
			t.Errorf("%+v: got %d after %d queries for records: %s", row, status, len(tapped), body)
		}
	}
}

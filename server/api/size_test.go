package api_test

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/meshd/meshd/server/client"
)

// numbered returns a list in JSON with an element for each number below n.
func numbered(n int, format string) string {
	all := make([]string, n)
	for i := range all {
		all[i] = fmt.Sprintf(format, i)
	}
	return "[" + strings.Join(all, ",") + "]"
}

func TestOthersAlertsHideNone(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	w.alerts.worse = slices.Repeat([]client.Alert{{Service: "other/db"}}, 2100)
	var own, all client.Alerts
	if w.as(t, w.team(t)["shop"], "GET", "/v1/alerts", "", http.StatusOK, &own); len(own.Alerts) != 2 {
		t.Errorf("the team sees %v", own.Alerts)
	}
	if w.do(t, "GET", "/v1/alerts", "", http.StatusOK, &all); len(all.Alerts) != 2001 || !strings.HasPrefix(all.Alerts[2000].Summary, "106 more") {
		t.Errorf("%d alerts, and the last is %v", len(all.Alerts), all.Alerts[len(all.Alerts)-1])
	}
}

func TestPlanTakesMoreThanOneFile(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	many := numbered(1100, `{"source":"s%d","destination":"api","action":"allow","reason":"`+strings.Repeat("x", 500)+`"}`)
	for want, list := range map[string]string{
		`"breaks":[]`:      many,
		"Only":             many + `,"Only":true`,
		"(maximum 200000)": "[" + strings.Repeat("{},", 200_000) + "{}]",
		"(maximum 524288)": `[{"ports":` + numbered(70_000, `"p%d"`) + `}]`,
	} {
		if _, got := call(t, "POST", w.url+"/v1/intentions/plan", w.token, `{"intentions":`+list+`}`); !strings.Contains(got, want) {
			t.Errorf("got %.300s, want %s", got, want)
		}
	}
}

func TestWarningsOfALargeApplyAreBounded(t *testing.T) {
	t.Parallel()
	w := newWorld(t).found(t)
	for _, name := range []string{"api", "pay", "caller"} {
		w.do(t, "PUT", "/v1/services/default/"+name, `{"name":"`+name+`","ports":[{"name":"http"}]}`, http.StatusOK, nil)
	}
	var applied, routed client.Result
	callers := numbered(30, `{"kind":"intention","spec":{"source":"caller%d","destination":"api","action":"allow"}}`)
	w.do(t, "POST", "/v1/apply", `{"resources":`+callers+`}`, http.StatusOK, &applied)
	if len(applied.Warnings) != 30 {
		t.Errorf("got %d warnings, want one for each unknown source", len(applied.Warnings))
	}
	w.do(t, "POST", "/v1/apply", `{"resources":[{"kind":"label","spec":{"name":"pci","services":["caller0"]}},
		{"kind":"intention","spec":{"source":"label:pci","destination":"default/*","action":"allow"}}]}`, http.StatusOK, nil)
	w.do(t, "PUT", apiRoute, `{"name":"api","rules":[{"to":[{"service":"pay"}]}]}`, http.StatusOK, &routed)
	if got := fmt.Sprint(routed.Warnings); !strings.Contains(got, "and 19 more to call pay") || strings.Contains(got, "caller0") {
		t.Error(got)
	}
}

// TestGatewaysReadIntentionsOnce counts allocations, which don't depend on the load of the machine.
func TestGatewaysReadIntentionsOnce(t *testing.T) {
	w := newWorld(t).found(t)
	cost := func(n int) float64 {
		gateways := numbered(n, `{"kind":"gateway","spec":{"name":"g%d","listeners":[{"name":"h","port":80,"protocol":"http"}],
			"sites":[{"name":"s","hosts":["a.test"],"service":"api"}]}}`)
		return testing.AllocsPerRun(1, func() { w.do(t, "POST", "/v1/apply", `{"dry_run":true,"resources":`+gateways+`}`, http.StatusOK, nil) })
	}
	one, many := cost(1), cost(20)
	callers := numbered(1000, `{"kind":"intention","spec":{"source":"caller%d","destination":"api","action":"allow"}}`)
	w.do(t, "POST", "/v1/apply", `{"resources":`+callers+`}`, http.StatusOK, nil)
	if one, many = cost(1)-one, cost(20)-many; many > 5*one {
		t.Errorf("1,000 intentions cost %.0f allocations with one gateway, and %.0f with 20", one, many)
	}
}

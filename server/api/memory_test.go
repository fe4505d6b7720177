package api_test

import (
	"context"
	"encoding/json"
	"strings"
	"testing"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/flowhistory"
	"github.com/meshd/meshd/server/internal/query"
	"github.com/meshd/meshd/server/state"
)

// remembered is a memory with a stand-in for the hosts. One has seen 1 call into the shop, 10
// out of it and 100 elsewhere, and another one does not answer.
func remembered(st *state.State) *flowhistory.Memory {
	cart, web, bank := spiffe.Service(trustDomain, "shop", "cart"), spiffe.Service(trustDomain, "default", "web"), spiffe.Service(trustDomain, "default", "bank")
	return flowhistory.New(flowhistory.Config{
		State: st, TrustDomain: trustDomain, Record: func(client.TimelineEvent) {},
		Recall: func(_ context.Context, q tally.Question) (query.Recalled, error) {
			got := query.Recalled{Table: tally.Table{}, Answered: map[string]tally.Remark{"vm-a": {}}, Failed: map[string]string{"vm-b": "no answer"}}
			selected, err := q.Selector()
			for n, sides := range map[uint64][2]spiffe.ID{1: {web, cart}, 10: {cart, bank}, 100: {web, bank}} {
				for _, side := range []tally.Side{tally.Received, tally.Attempt} {
					k := tally.Key{Side: side, Decision: flow.Passed, Class: 2, Call: flow.Call{Source: sides[0], Destination: sides[1], Port: "http", Method: "GET", Path: "/"}}
					v := tally.Value{Counts: flow.Counts{Requests: n}, First: q.Now.Unix(), Last: q.Now.Unix()}
					if err == nil && selected(&k, &v) {
						got.Table.Add(&k, &v)
					}
				}
			}
			return got, err
		},
	})
}

func TestMemoryRespectsRights(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	tokens := w.team(t)
	w.do(t, "PUT", "/v1/namespaces/shop", `{"name":"shop"}`, 200, nil)
	w.do(t, "PUT", "/v1/services/shop/cart", `{"namespace":"shop","name":"cart"}`, 200, nil)
	w.do(t, "POST", "/v1/apply", `{"set":"all","resources":[{"kind":"intention","spec":{"source":"web","destination":"shop/cart","action":"allow"}},
		{"kind":"intention","spec":{"source":"web","destination":"bank","action":"allow"}}]}`, 200, nil)
	w.do(t, "DELETE", "/v1/intentions/default/bank/default/web", "", 200, nil)
	for by, want := range map[string]uint64{
		"edge": 11, "service": 11, "time": 11, "instance": 1, "call": 1, "status": 11, "endpoint": 1,
		"time&status=2xx": 11, "edge&path=/": 1, "time&method=get": 1, "status&path=/": 1, "call&path=/": 1,
	} {
		for who, want := range map[string]uint64{"shop": want, "admin": 111, "api": 0} {
			var report flow.Report
			_, text := call(t, "GET", w.url+"/v1/flows?since=90d&by="+by, tokens[who], "")
			err := json.Unmarshal([]byte(text), &report)
			var sum flow.Counts
			for _, f := range report.Flows {
				sum.Add(f.Counts)
			}
			if err != nil || sum.Requests != want || strings.Contains(text, "vm-b") != (who == "admin") || want <= 1 && strings.Contains(text, "bank") {
				t.Errorf("%s by %s: %d requests in %.300s", who, by, sum.Requests, text)
			}
		}
	}
	for _, row := range []struct {
		who, request, body string
		status             int
		has, lacks         string
	}{
		{"read-only", "GET flows?by=call", "", 403, "tap", "bank"},
		{"read-only", "GET flows?by=endpoint", "", 403, "tap", "bank"},
		{"read-only", "GET flows?path=/", "", 403, "tap", "bank"},
		{"read-only", "GET flows?by=status&method=GET", "", 403, "tap", "bank"},
		{"read-only", "GET flows?status=200", "", 200, "omits 111 requests", "bank"},
		{"admin", "GET flows?by=call&since=90d&path=/other", "", 200, `"total":0`, "bank"},
		{"admin", "GET flows?status=4x", "", 400, "invalid status", "bank"},
		{"admin", "GET flows?path=users", "", 400, "must start with a slash", "bank"},
		{"admin", "GET flows?path=/users/*", "", 400, "without wildcards", "bank"},
		{"admin", "GET flows?by=instance&status=5xx", "", 400, "cannot filter", "bank"},
		{"admin", "GET events?service=bank", "", 200, "web → bank deleted", "cart"},
		{"shop", "GET events", "", 200, "web → shop/cart created", "bank"},
		{"powerless", "GET events", "", 200, `"total":0`, "shop"},
		{"admin", "GET events?kind=aply", "", 400, "apply", "shop"},
		{"admin", "GET events?dst=bank", "", 400, "unknown parameter", "shop"},
		{"shop", "GET intentions/suggest", "", 200, "shop/cart", "bank"},
		{"shop", "POST intentions/plan", `{"prune":"all"}`, 200, `"breaks":[{`, "bank"},
		{"shop", "POST intentions/plan", `{"only":true}`, 403, "tap", "bank"},
		{"shop", "POST intentions/plan", `{"intentions":[{"source":"*","destination":"*","action":"deny"}]}`, 403, "tap", "bank"},
		{"admin", "POST intentions/plan", `{"intentions":[{"source":"web","destination":"x","action":"alow"}]}`, 400, "intentions[0].action", "bank"},
		{"admin", "POST intentions/plan", `{"delete":[{"source":"wbe","destination":"shop/cart"}]}`, 404, "wbe", "bank"},
	} {
		method, path, _ := strings.Cut(row.request, " ")
		if status, text := call(t, method, w.url+"/v1/"+path, tokens[row.who], row.body); status != row.status || !strings.Contains(text, row.has) || strings.Contains(text, row.lacks) {
			t.Errorf("%+v: %d %s", row, status, text)
		}
	}
}

package flowhistory_test

import (
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/meter"
	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/flowhistory"
	"github.com/meshd/meshd/server/internal/query"
	"github.com/meshd/meshd/server/rpc"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/tests/testutil/check"
)

const trustDomain = "mesh.example.com"

var web, api = spiffe.Service(trustDomain, "default", "web"), spiffe.Service(trustDomain, "default", "api")

// intention reads the members of one from web to api.
func intention(t *testing.T, members string) (intentions.Key, intentions.Intention) {
	t.Helper()
	i := intentions.Intention{Source: "web", Destination: "api"}
	check.NoError(t, json.Unmarshal([]byte("{"+members+"}"), &i))
	key, err := i.Key()
	check.NoError(t, err)
	return key, i
}

func stateWith(t *testing.T, members string) *state.State {
	t.Helper()
	engine := store.NewMemory()
	st := state.New(engine, slog.New(slog.DiscardHandler))
	var running sync.WaitGroup
	running.Go(func() { _ = st.Run(t.Context()) })
	t.Cleanup(func() { running.Wait(); _ = engine.Close() })
	<-st.Ready()
	key, i := intention(t, members)
	_, err := st.Update(t.Context(), func(tx *state.Tx) error { return state.Intentions.Put(tx, key, i) })
	check.NoError(t, err)
	return st
}

// seen has a stand-in host, whose real meter has counted calls: "TCP", or "METHOD PATH [denied|404|UPGRADE]".
func seen(st *state.State, calls ...string) flowhistory.Config { return seenFrom(st, web, calls...) }

func seenFrom(st *state.State, source spiffe.ID, calls ...string) flowhistory.Config {
	return seenBetween(st, source, api, calls...)
}

func seenBetween(st *state.State, source, destination spiffe.ID, calls ...string) flowhistory.Config {
	m := meter.New("s", "", time.Now())
	edge := m.Edge(meter.Link{Source: source, Destination: destination, Port: "http"})
	for _, call := range calls {
		words := append(strings.Fields(call), "", "")
		o := meter.Outcome{Method: words[0], Decision: flow.Passed, Class: 2}
		switch words[2] {
		case "denied":
			o.Decision, o.Class = flow.Denied, 4
		case "404":
			o.Class = 4
		default:
			o.Upgrade = words[2]
		}
		if call == "TCP" {
			edge.Counter(&meter.Outcome{Decision: flow.Passed}).Session()
		} else {
			edge.Request(words[1], false, &o).Request(0)
		}
	}
	batches := m.Pull(tally.Pull{}, time.Now())
	return flowhistory.Config{
		State: st, TrustDomain: trustDomain, Log: slog.New(slog.DiscardHandler), Peers: func() []rpc.Peer { return nil },
		Recall: func(context.Context, tally.Question) (got query.Recalled, err error) {
			got.Table = tally.Table{}
			for _, b := range batches {
				err = tally.Scan(b.Table, got.Table.Add)
			}
			return got, err
		},
	}
}

func effectOf(t *testing.T, st *state.State, call string, i intentions.Intention) string {
	t.Helper()
	key, _ := i.Key()
	impact, err := flowhistory.New(seen(st, call)).Plan(t.Context(), flowhistory.Reader{}, st.Snapshot(), flowhistory.Change{key: &i}, time.Time{})
	check.NoError(t, err)
	for effect, calls := range map[string][]client.AffectedCall{"breaks": impact.Breaks, "opens": impact.Opens, "unsure": impact.Unsure} {
		if len(calls) > 0 {
			return effect + ": " + calls[0].Why
		}
	}
	return "nothing"
}

const (
	allow    = `"action": "allow"`
	byHeader = `{"action": "allow", "path": "/a", "headers": [{"name": "x-team", "exact": "batch"}]}`
)

func TestPlan(t *testing.T) {
	for _, row := range [][4]string{
		{"GET /a", allow, `"rules": [` + byHeader + `]`, "unsure: headers are not recorded"},
		{"GET /a", `"rules": [` + byHeader + `]`, `"rules": [{"action": "allow", "path": "/b"}, ` + byHeader + `]`, "nothing"},
		{"GET /a", `"rules": [` + byHeader + `]`, allow, "nothing"},
		{"GET /a denied", `"rules": [` + byHeader + `]`, allow, "opens: allows it"},
		{"GET /a", allow, `"rules": [` + byHeader + `, {"action": "allow"}]`, "nothing"},
		{"GET /u/7", allow, `"rules": [{"action": "allow", "path": "/u/7"}]`, "unsure: only the path template"},
		{"GET /u/7", allow, `"rules": [{"action": "allow", "path_regex": "^/u/\\w+$"}]`, "nothing"},
		{"GET /u/7", allow, `"rules": [{"action": "allow", "path_regex": "/u/\\d{1,5}"}]`, "unsure: template"},
		{"GET /u/7", allow, `"rules": [{"action": "deny", "path": "/u/admin"}, {"action": "allow"}]`, "nothing"},
		{"GET /Admin/users", allow, `"rules": [{"action": "deny", "path_prefix": "/admin"}, {"action": "allow"}]`, "breaks: rule 1"},
		{"GET /admin", allow, `"rules": [{"action": "deny", "path_prefix": "/admin/"}, {"action": "allow"}]`, "breaks: rule 1"},
		{"GET /stop/", allow, `"rules": [{"action": "deny", "path": "/Stop"}, {"action": "allow"}]`, "breaks: rule 1"},
		{"GET /U/7/", allow, `"rules": [{"action": "deny", "path_regex": "^/u/\\d+$"}, {"action": "allow"}]`, "breaks: rule 1"},
		{"HEAD /a", allow, `"rules": [{"action": "deny", "methods": ["GET"]}, {"action": "allow"}]`, "breaks: rule 1"},
		{"GET /u/x@y", allow, `"rules": [{"action": "allow", "path_regex": "/u/.*a.{30}"}]`, "unsure: template"},
		{"GET /a", allow, allow + `, "ports": ["admin"]`, "breaks: does not cover port http"},
		{"GET /a", allow, allow + `, "expires": "2001-01-01T00:00:00Z"`, "breaks: no intention"},
		{"GET /a", allow, allow + `, "mode": "observe"`, "breaks: no intention"},
		{"GET /a", allow, `"source": "*", "action": "deny"`, "nothing"},
		{"GET ?", allow, `"rules": [{"action": "allow", "path": "/a"}, {"action": "allow"}]`, "unsure: template"},
		{"GET ?", allow, `"rules": [{"action": "allow", "methods": ["PUT"], "path": "/a"}, {"action": "allow"}]`, "nothing"},
		{"GET /a spdy", allow, `"rules": [{"action": "allow"}]`, "breaks: no rule"},
		{"TCP", allow, `"rules": [{"action": "allow"}]`, "breaks: only to HTTP"},
	} {
		_, after := intention(t, row[2])
		effect, why, _ := strings.Cut(row[3], ":")
		if got := effectOf(t, stateWith(t, row[1]), row[0], after); !strings.HasPrefix(got, effect) || !strings.Contains(got, why) {
			t.Errorf("%q: %s", row, got)
		}
	}
}

// allows asks the policy that a proxy would ask.
func allows(t *testing.T, call string, all ...intentions.Intention) bool {
	t.Helper()
	policy, err := intentions.Compile(trustDomain, flow.Service(api), all)
	check.NoError(t, err)
	method, raw, _ := strings.Cut(call, " ")
	path, readings, err := intentions.ReadPath(raw)
	check.NoError(t, err)
	return policy.Decide(intentions.Request{
		Source: web, Destination: flow.Service(api), Port: "http", HTTP: &intentions.HTTPRequest{Method: method, Path: path, Readings: readings},
	}).Allowed
}

// TestAgainstTheRealPolicy: no suggestion breaks a call, and no plan that is sure is wrong.
func TestAgainstTheRealPolicy(t *testing.T) {
	st, random := stateWith(t, allow), rand.New(rand.NewPCG(1, 2))
	pick := func(choice string) string { all := strings.Split(choice, " "); return all[random.IntN(len(all))] }
	newCall := func() string {
		for {
			path := ""
			for range 1 + random.IntN(4) {
				path += "/" + pick("a a a A b b B 7 42  . .. a;x ;x a%2Fb .%2F %61 %2e%2E x@y a.b a:b $a é 0b9f6a52-7c1e-4d3a-9f10-5a2e8c7d6b41")
			}
			if _, _, err := intentions.ReadPath(path); err == nil {
				return pick("GET GET GET HEAD POST POST POST get") + " " + path
			}
		}
	}
	effects := map[string]int{}
	for range 400 {
		calls := []string{newCall(), newCall(), newCall()}
		s, err := flowhistory.New(seen(st, calls...)).Suggest(t.Context(), flowhistory.Reader{}, st.Snapshot(), client.SuggestQuery{})
		check.NoError(t, err)
		for _, call := range calls {
			if !allows(t, call, s.Intentions...) || effectOf(t, st, call, s.Intentions[0]) != "nothing" {
				t.Errorf("%s breaks under %v", call, s.Intentions)
			}
		}
		_, after := intention(t, "")
		for range 3 {
			rule, err := intentions.ParseHTTPRule(intentions.Action(pick("allow allow deny")),
				pick("* * GET")+" "+pick(`* /a /a/ /a* /a/* /a/7 /a/b/* /a%3Ab /a;x ~/a/\d+ ~/[^/]+ ~.*b ~/(?i:A)/.* ~.*\b7`))
			check.NoError(t, err)
			after.Rules = append(after.Rules, rule)
		}
		effect, _, _ := strings.Cut(effectOf(t, st, calls[0], after), ":")
		if effects[effect]++; effect != "unsure" && allows(t, calls[0], after) != (effect == "nothing") {
			t.Errorf("%s under %s: %s", calls[0], after.Summary(), effect)
		}
	}
	if t.Log(effects); effects["breaks"] < 80 || effects["nothing"] < 30 {
		t.Error("too few plans are sure")
	}
}

func TestSuggest(t *testing.T) {
	var scan, many []string
	for i := range 200 {
		path := fmt.Sprintf("/v%d/item%d", i/50, i%50)
		scan, many = append(scan, "GET "+path+" 404"), append(many, "GET "+path)
	}
	for _, row := range []struct {
		before      string
		calls       []string
		query       client.SuggestQuery
		rules, note string
	}{
		{before: allow, calls: []string{"GET /u/1", "GET /u/me", "GET /u/x@y", "PUT /u/1 404"}, rules: "allow GET ~/u/[^/]+; allow PUT ~/u/[0-9]+; else"},
		{before: allow, calls: []string{"GET /a", "TCP"}, rules: "allow on port http"},
		{before: allow, calls: []string{"GET /a"}, query: client.SuggestQuery{NoRules: true}, rules: "allow on port http"},
		{before: allow, calls: []string{"GET /a", "GET /a spdy"}, rules: "allow GET /a [upgrade to spdy]; else"},
		{before: allow, calls: append(scan, "GET /a"), rules: "allow GET /a; else", note: "look like a scan"},
		{before: allow, calls: []string{"GET /a", "GET /a/../etc 404"}, rules: "allow GET /a; else", note: "would allow all paths"},
		{before: allow, calls: many, rules: "allow GET /v0/*; allow GET /v1/*; allow GET /v2/*; allow GET /v3/*; else", note: "broader than the recorded calls"},
		{before: `"rules": [` + byHeader + `]`, calls: []string{"GET /a"}, rules: "allow * /a [x-team", note: "existing rules are kept"},
		{before: `"action": "deny"`, calls: []string{"GET /a denied"}, query: client.SuggestQuery{Denied: true}, rules: "allow GET /a;", note: "denied calls that it would allow: 1"},
		{before: allow + `, "source": "*"`, calls: []string{"GET /a"}, rules: "allow GET /a;", note: "* → api still applies"},
	} {
		st := stateWith(t, row.before)
		s, err := flowhistory.New(seen(st, row.calls...)).Suggest(t.Context(), flowhistory.Reader{}, st.Snapshot(), row.query)
		if err != nil || len(s.Intentions) != 1 || !strings.HasPrefix(s.Intentions[0].Summary(), row.rules) || !strings.Contains(fmt.Sprint(s.Notes), row.note) {
			t.Errorf("want %q and %q: %+v, %v", row.rules, row.note, s, err)
		}
	}
}

// TestAMonthlyJob: its host is gone, one server has restarted, and the other one is new.
func TestAMonthlyJob(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		st, dir, ran := stateWith(t, allow), t.TempDir(), time.Now()
		serve := func(cfg flowhistory.Config, file string) *flowhistory.Memory {
			ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
			defer cancel()
			cfg.Path = dir + "/" + file
			m := flowhistory.New(cfg)
			check.NoError(t, m.Run(ctx))
			return m
		}
		edges := func(m *flowhistory.Memory) []flow.Flow {
			report, err := m.Report(t.Context(), flow.Window{Since: ran.Add(-time.Hour)})
			check.NoError(t, err)
			return report.Flows
		}
		serve(seen(st, "POST /report"), "a")
		<-time.After(89 * 24 * time.Hour)
		restarted, cfg := serve(seen(st), "a"), seen(st)
		cfg.Peers = func() []rpc.Peer {
			return []rpc.Peer{{Ask: func(_ context.Context, _ []byte, emit func([]byte) error) error { return emit(restarted.Uses()) }}}
		}
		fresh := serve(cfg, "b")
		s, err := fresh.Suggest(t.Context(), flowhistory.Reader{}, st.Snapshot(), client.SuggestQuery{})
		if got := edges(fresh); err != nil || len(got) != 1 || !got[0].Last.Equal(ran) || !allows(t, "POST /report", s.Intentions...) {
			t.Errorf("after 89 days: %+v, %+v, %v", got, s, err)
		}
		ctx, cancel := context.WithTimeout(t.Context(), 26*time.Hour)
		defer cancel()
		if check.NoError(t, fresh.Run(ctx)); len(edges(fresh)) > 0 {
			t.Errorf("after 90 days: %+v", edges(fresh))
		}
	})
}

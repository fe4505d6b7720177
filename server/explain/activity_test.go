package explain_test

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/observation"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/explain"
	"github.com/meshd/meshd/server/state"
)

func TestActivity(t *testing.T) {
	t.Parallel()

	const good, bad, unknown = client.VerdictGood, client.VerdictBad, client.VerdictNoEvidence

	web, api := spiffe.Service("t.mesh", "default", "web"), spiffe.Service("t.mesh", "default", "api")
	question := explain.Question{TrustDomain: "t.mesh", Request: intentions.Request{Source: web, Destination: flow.Service(api)}}

	question.State = state.Load(nil)

	calls := func(port string, row flow.Flow) flow.Report {
		row.Call = flow.Call{Source: web, Destination: api, Port: port}
		return flow.Report{Flows: []flow.Flow{row}}
	}

	succeeding := calls("http", flow.Flow{Class: 2, Counts: flow.Counts{Requests: 4}})
	failing := calls("http", flow.Flow{Class: 5, Counts: flow.Counts{Requests: 4, Errors: 4}})
	stalled := calls("http", flow.Flow{Waiting: flow.Waiting{Count: 3, Overdue: 3, Stuck: 3, OldestMS: 70_000}})
	partial := flow.Report{Flows: succeeding.Flows, Coverage: flow.Coverage{Silent: []string{"vm-b: no response"}}}

	oneBroken := calls("http", flow.Flow{Class: 2, Counts: flow.Counts{Requests: 1000}})
	oneBroken.Flows[0].Path = "/products"
	oneBroken.Flows = append(oneBroken.Flows, failing.Flows...)

	reset := flow.Record{Source: web, Destination: api, Status: 502, Reason: "upstream-reset"}
	timeout := flow.Record{Source: web, Destination: api, Status: 504, Reason: "timeout"}
	deniedGRPC := flow.Record{Source: web, Destination: api, Status: 200, GRPC: "PERMISSION_DENIED", Reason: "denied"}
	silenced := client.Alert{Service: "default/api", Severity: client.FactFail, Summary: "api is slow", Silenced: &client.Silence{}}
	otherCaller := client.Alert{Service: "default/api", Source: "default/cron", Severity: client.FactFail}

	upstreams := func(second ...observation.UpstreamResult) explain.Observations {
		byNode := map[string][]observation.UpstreamResult{"vm-a": {{Missing: true}}, "vm-b": second}
		return explain.Observations{Calls: succeeding, Upstreams: byNode}
	}

	listening := map[string][]observation.UpstreamResult{"vm-a": {{Listeners: []string{"127.0.0.1:9119"}}}}

	for name, row := range map[string]struct {
		seen          explain.Observations
		verdict, says string
	}{
		"unused port":    {explain.Observations{Upstreams: listening}, unknown, "its upstream at 127.0.0.1:9119"},
		"no upstream":    {upstreams(observation.UpstreamResult{Missing: true}), bad, "web has no upstream for api,"},
		"one lacks it":   {upstreams(observation.UpstreamResult{}), good, "no upstream for api on vm-a →"},
		"older agent":    {upstreams(), good, "no upstream for api on vm-a →"},
		"idle":           {explain.Observations{}, unknown, "in the last minute"},
		"succeeding":     {explain.Observations{Calls: succeeding}, good, "web → api, port http, in the last minute"},
		"another port":   {explain.Observations{Calls: calls("admin", succeeding.Flows[0])}, unknown, "port http"},
		"proxy errors":   {explain.Observations{Calls: failing, Failures: []flow.Record{timeout, reset, reset}}, bad, "main failure: 502 upstream-reset"},
		"gRPC":           {explain.Observations{Calls: failing, Failures: []flow.Record{deniedGRPC, deniedGRPC}}, bad, "failure: gRPC PERMISSION_DENIED denied"},
		"own errors":     {explain.Observations{Calls: failing, Failures: []flow.Record{timeout}}, bad, "main failure: 5xx responses"},
		"one endpoint":   {explain.Observations{Calls: oneBroken}, bad, "4 of the 4 to one endpoint failed"},
		"stalled":        {explain.Observations{Calls: stalled}, bad, "3, the oldest for 1m10s"},
		"silent host":    {explain.Observations{Calls: partial}, unknown, "vm-b"},
		"late alerts":    {explain.Observations{Calls: succeeding, AlertsErr: context.DeadlineExceeded}, unknown, "alerts are unknown"},
		"bad and late":   {explain.Observations{Calls: failing, AlertsErr: context.DeadlineExceeded}, bad, "alerts are unknown"},
		"silenced alert": {explain.Observations{Calls: succeeding, Alerts: []client.Alert{silenced}}, bad, "active alert: api is slow"},
		"another caller": {explain.Observations{Calls: succeeding, Alerts: []client.Alert{otherCaller}}, good, "web → api"},
	} {
		got := question.Scope("http", nil).Activity(row.seen)
		if got.Verdict != row.verdict || !strings.Contains(fmt.Sprint(got.Facts), row.says) {
			t.Errorf("%s: got %+v, want %s with %q", name, got, row.verdict, row.says)
		}
	}
}

func TestSuggestedUpstreamIsUnambiguous(t *testing.T) {
	t.Parallel()

	seen := explain.Observations{Upstreams: map[string][]observation.UpstreamResult{"vm-a": {{Missing: true, Origin: observation.OriginFile}}}}
	api := flow.Service(spiffe.Service("t.mesh", "default", "api"))

	for namespace, want := range map[string]string{"default": `add upstream "api"`, "shop": `add upstream "default/api"`} {
		request := intentions.Request{Source: spiffe.Service("t.mesh", namespace, "web"), Destination: api}
		question := explain.Question{State: state.Load(nil), TrustDomain: "t.mesh", Request: request}

		if got := fmt.Sprint(question.Scope("http", nil).Activity(seen).Facts); !strings.Contains(got, want) {
			t.Errorf("a caller in %s: got %s, want %s", namespace, got, want)
		}
	}
}

func TestStoppedTrafficIsNoEvidence(t *testing.T) {
	t.Parallel()

	now := time.Unix(1_800_000_000, 0)
	web, api := spiffe.Service("t.mesh", "default", "web"), spiffe.Service("t.mesh", "default", "api")
	request := intentions.Request{Source: web, Destination: flow.Service(api), Now: now}
	question := explain.Question{TrustDomain: "t.mesh", Request: request}

	for name, row := range map[string]struct {
		calledAt func(secondsAgo int) bool
		open     uint64
		stopped  bool
	}{
		"steady":                 {calledAt: func(ago int) bool { return ago > 2 }},
		"stopped":                {calledAt: func(ago int) bool { return ago > 12 }, stopped: true},
		"slow and stopped":       {calledAt: func(ago int) bool { return ago > 35 && ago%10 == 0 }, stopped: true},
		"stopped a second time":  {calledAt: func(ago int) bool { return ago > 20 && ago < 60 || ago > 200 }, stopped: true},
		"every 30 seconds":       {calledAt: func(ago int) bool { return ago%30 == 29 }},
		"a batch every minute":   {calledAt: func(ago int) bool { return ago%60 > 45 }},
		"one burst":              {calledAt: func(ago int) bool { return ago == 40 }},
		"long-lived connections": {calledAt: func(ago int) bool { return ago > 30 }, open: 3},
	} {
		var seen explain.Observations

		for ago := 290; ago >= 0; ago-- {
			if at := now.Add(-time.Duration(ago) * time.Second); row.calledAt(ago) {
				seen.History = append(seen.History, flow.Flow{First: at, Last: at, Counts: flow.Counts{Requests: 10}})
			}
		}

		latest := seen.History[len(seen.History)-1]
		latest.Source, latest.Destination, latest.Open = web, api, row.open
		seen.Calls.Flows = []flow.Flow{latest}

		want := client.VerdictGood
		if row.stopped {
			want = client.VerdictNoEvidence
		}

		if got := question.Scope("", nil).Activity(seen); got.Verdict != want {
			t.Errorf("%s: got %+v, want %s", name, got, want)
		}
	}
}

package proxyhost_test

import (
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/agent/proxyhost"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/feed"
)

func lossTo(destination, reason string, count int) proxy.Loss {
	return proxy.Loss{
		Source: spiffe.Service("t.mesh", "default", "job"), Destination: spiffe.Service("t.mesh", "default", destination),
		Reason: reason, Count: count,
	}
}

func TestLossesAddUpAndExpire(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var losses proxyhost.Losses

		want := func(text string) {
			t.Helper()

			problem := catalog.Problem{
				Code: catalog.ProblemDataLost, Kind: "undelivered", Severity: catalog.SeverityWarning,
				Service: "default/job", Subject: "collector", Text: text + " → resend any missing data",
			}
			if diff := cmp.Diff([]catalog.Problem{problem}, losses.Problems(nil)); diff != "" {
				t.Error(diff)
			}
		}

		const first = "connections from job to collector were accepted but not delivered, so data may be lost: 1 failed with overload"

		losses.Add(lossTo("collector", "overload", 1))
		want(first)

		losses.Add(lossTo("collector", "draining", 4))
		want(first) // each change is a write on the servers

		time.Sleep(4 * time.Minute)
		want("connections from job to collector were accepted but not delivered, so data may be lost: 5 failed with overload, draining")

		time.Sleep(time.Minute)

		if got := losses.Problems(nil); len(got) > 0 {
			t.Errorf("got %v after five minutes, want no problems", got)
		}
	})
}

func TestLossesOfManyPairsShareAProblem(t *testing.T) {
	t.Parallel()

	var losses proxyhost.Losses
	for i := range 100 {
		losses.Add(lossTo("collector-"+strconv.Itoa(i), "overload", 1))
	}

	got := losses.Problems(nil)
	if len(got) != 9 || !strings.HasPrefix(got[8].Text, "connections from other services") || !strings.Contains(got[8].Text, ": 92 failed") {
		t.Errorf("got %v, want 8 pairs and the sum of the others", got)
	}
}

func TestACrashMayLoseData(t *testing.T) {
	t.Parallel()

	active := feed.ProxyStatus{Session: "a", State: feed.Active, Applied: catalog.Position{Generation: "g", Revision: 1}}

	for name, test := range map[string]struct {
		process    feed.ProxyStatus
		reconnects string
		want       bool
	}{
		"the active process":           {process: active, want: true},
		"a process that is restarted":  {process: active, reconnects: "b", want: true},
		"a process that reconnects":    {process: active, reconnects: "a"},
		"an old process with sessions": {process: feed.ProxyStatus{State: feed.Draining, Open: 1}, want: true},
		"a drained process":            {process: feed.ProxyStatus{State: feed.Draining}},
		"a failed successor":           {process: feed.ProxyStatus{State: feed.Starting, Applied: active.Applied}},
		"a process without a plan":     {process: feed.ProxyStatus{State: feed.Active}},
	} {
		var losses proxyhost.Losses
		losses.HungUp(test.process)

		var attached []feed.ProxyStatus
		if test.reconnects != "" {
			attached = append(attached, feed.ProxyStatus{Session: test.reconnects, Since: time.Now().Add(time.Second)})
		}

		problems := losses.Problems(attached)
		if got := len(problems) == 1 && strings.Contains(problems[0].Text, "data may be lost"); got != test.want {
			t.Errorf("%s: got %v, want a problem: %t", name, problems, test.want)
		}
	}
}

func TestLossNamesAPeersServiceAsUsersDo(t *testing.T) {
	t.Parallel()

	var losses proxyhost.Losses

	losses.Add(proxy.Loss{
		Source: spiffe.Service("t.mesh", "default", "job"), Destination: spiffe.Service("east.mesh", "default", "syslog"),
		Peer: "east", Reason: "connect-failed", Count: 1,
	})

	if got := losses.Problems(nil); len(got) != 1 || got[0].Subject != "east:syslog" {
		t.Errorf("got %+v", got)
	}
}

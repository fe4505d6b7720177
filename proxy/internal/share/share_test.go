package share_test

import (
	"log/slog"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy/internal/share"
)

func user(caller, service string) share.User {
	return share.User{Caller: spiffe.Service("mesh.test", "default", caller), Service: spiffe.Service("mesh.test", "default", service)}
}

func TestLedgerLeavesRoomForOthers(t *testing.T) {
	// Each step takes connections until it is refused. "*" is a new identity for every connection.
	type step struct {
		caller, service string
		want            int
	}

	for name, test := range map[string]struct {
		capacity int
		steps    []step
	}{
		"one heavy caller":            {100, []step{{"batch", "api", 80}, {"batch", "db", 0}, {"web", "db", 16}, {"cron", "rpc", 4}}},
		"callers of the same service": {1000, []step{{"batch", "api", 800}, {"web", "api", 89}, {"cron", "api", 10}}},
		"many callers of one service": {100, []step{{"*", "api", 90}, {"web", "db", 8}}},
		"one caller of many services": {100, []step{{"batch", "*", 80}, {"web", "db", 16}}},
		"no heavy user":               {100, []step{{"*", "*", 100}}},
		"a large capacity":            {10_000, []step{{"batch", "api", 9000}, {"*", "api", 500}}},
		"a tiny capacity":             {2, []step{{"batch", "api", 2}}},
	} {
		t.Run(name, func(t *testing.T) {
			ledger, one := share.NewLedger(), share.Amount{Connections: 1}

			for _, s := range test.steps {
				got := 0
				for ; ; got++ {
					unique := strconv.Itoa(got)
					account := ledger.Account(user(strings.ReplaceAll(s.caller, "*", unique), strings.ReplaceAll(s.service, "*", unique)))
					if account.Lacks(one, share.Capacity{Connections: test.capacity}) != "" {
						break
					}

					account.Add(one)
				}

				if got != s.want {
					t.Errorf("%s to %s got %d connections, want %d", s.caller, s.service, got, s.want)
				}

				ledger.Prune()
			}
		})
	}
}

func TestLoneCallerGetsAConfiguredLimitInFull(t *testing.T) {
	for _, limit := range []int{1, 4, 7, 100, 8500, 9999, 10_000, 10_007} {
		ledger, one := share.NewLedger(), share.Amount{Connections: 1}
		capacity := share.Capacity{Connections: limit, ConnectionsConfigured: true}

		fill := func(caller, service string) int {
			account := ledger.Account(user(caller, service))
			for account.Lacks(one, capacity) == "" {
				account.Add(one)
			}

			return account.Held().Connections
		}

		heavy := fill("batch", "api")
		neighbor := fill("web", "api")
		if heavy != limit || neighbor == 0 && limit >= 4 {
			t.Errorf("limit %d: the first caller got %d connections, and its neighbor %d", limit, heavy, neighbor)
		}

		for i := range 20 {
			fill(strconv.Itoa(i), strconv.Itoa(i))
		}

		if ledger.Total().Connections > limit+limit/4 {
			t.Errorf("limit %d: all callers together got %d connections", limit, ledger.Total().Connections)
		}
	}
}

func TestHeaviestUsers(t *testing.T) {
	for name, heavy := range map[string][]share.User{
		"many callers of one service": {user("a", "api"), user("b", "api"), user("c", "api")},
		"one caller of many services": {user("batch", "a"), user("batch", "b"), user("batch", "api")},
	} {
		usage := share.Usage{user("web", "db"): 20, user("web", "api"): 1}
		for _, u := range heavy {
			usage[u] = 10
		}

		heaviest := usage.AtLeast(usage.Largest())
		for u, held := range usage {
			if heaviest.Has(u) != (held == 10) {
				t.Errorf("%s: %s are heaviest: %v", name, u, heaviest.Has(u))
			}
		}
	}
}

func TestLobbyEvictsOnlyStalledOrigins(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var evicted []string

		lobby, start := share.NewLobby(), time.Now()
		enter := func(from string) *share.Seat {
			return lobby.Enter(from, 4, func() { evicted = append(evicted, from) })
		}

		enter("slow")
		time.AfterFunc(time.Second, enter("quick").Leave)

		for range 3 {
			enter("silent")
		}

		if time.Since(start) != time.Second || len(evicted) > 0 {
			t.Fatalf("waited %s and evicted %v, want to wait for the free seat", time.Since(start), evicted)
		}

		for range 3 {
			enter("silent")
		}

		enter("quick")

		if diff := cmp.Diff([]string{"silent", "silent", "silent", "silent"}, evicted); diff != "" || time.Since(start) != 3500*time.Millisecond {
			t.Errorf("after %s: %s", time.Since(start), diff)
		}
	})
}

func TestReporter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log strings.Builder

		reporter := share.NewReporter(slog.New(slog.NewTextHandler(&log, nil)))
		for range 15 {
			reporter.Report(share.Descriptors, user("batch", "api"), "")
			reporter.Report(share.Descriptors, user("cron", "api"), "")
			time.Sleep(time.Second)
		}

		if strings.Count(log.String(), "resource=descriptors") != 2 || !strings.Contains(log.String(), "count=20") {
			t.Errorf("want two lines that count the refusals:\n%s", &log)
		}

		problems := reporter.Problems(time.Now())
		if len(problems) != 1 || problems[0].Service != "default/api" || !strings.Contains(problems[0].Text, "calls from batch to api") {
			t.Fatalf("got %+v", problems)
		}

		if !strings.Contains(problems[0].Text, "may be lost") || !strings.Contains(log.String(), "may be lost") {
			t.Errorf("the problem %q or the log doesn't mention lost data:\n%s", problems[0].Text, &log)
		}

		problems = reporter.Problems(time.Now().Add(30 * time.Second))
		if len(problems) > 0 {
			t.Errorf("%+v didn't clear", problems)
		}
	})
}

package alert_test

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/tests/testutil/check"
)

// A script maps seconds to events. Traffic starts at -60, and the incident at 0.
type script map[int]func(*simulation)

func set(service string, f fault) func(*simulation) {
	return func(s *simulation) { s.faults[service] = f }
}

func both(a, b func(*simulation)) func(*simulation) { return func(s *simulation) { a(s); b(s) } }

func rate(n int) func(*simulation) { return func(s *simulation) { s.rate = n } }

func reroute(service string) func(*simulation) { return func(s *simulation) { s.changeRoute(service) } }

func crash(service string) func(*simulation) {
	return both(set(service, fault{reason: "no-healthy-instance"}), func(s *simulation) { s.setHealth(service, catalog.HealthCritical, "connection refused") })
}

func reportHungProxy(node string) func(*simulation) {
	return func(s *simulation) {
		s.report(node, catalog.Problem{
			Code:     catalog.ProblemPlan,
			Kind:     causes.ProxyHung,
			Severity: catalog.SeverityError,
			Text:     "mesh-proxy is not responding to the agent",
		})
	}
}

var (
	dropped = fault{reason: "connect-failed", cause: "i/o timeout", transit: time.Second}
	slow    = fault{delay: time.Second}
	failing = fault{failEvery: 2}
	stopped = fault{reason: "no-healthy-instance", lastResort: true}
	denied  = fault{reason: "denied"}
	// Calls on an open connection to an unreachable host.
	lostGRPC = fault{grpc: true, unseen: true, cancelAfter: 5 * time.Second}
)

const chain = "db → orders → web"

var scenarios = map[string]struct {
	script script
	// causes lists the IDs of the root causes, and path is the path of one of the symptoms. Both omit the namespace.
	causes, path string
}{
	"bursts and pauses":  {script: script{0: rate(60), 5: rate(0), 25: rate(30), 30: rate(1)}},
	"a spike of errors":  {script: script{0: set("db", fault{failEvery: 1}), 4: set("db", fault{})}},
	"a spike of latency": {script: script{0: set("db", slow), 4: set("db", fault{})}},
	"always slow":        {script: script{-60: set("db", slow)}},
	"slower, but fast":   {script: script{0: set("db", fault{delay: 30 * time.Millisecond})}},
	"usual errors":       {script: script{-60: both(rate(50), set("db", fault{failEvery: 40}))}},

	"unusual errors":     {script{-60: rate(50), 0: set("db", fault{failEvery: 40})}, "errors/db", chain},
	"failing dependency": {script{0: set("db", failing), 50: set("db", fault{})}, "errors/db", chain},
	"404 to everything":  {script{0: set("db", fault{notFound: true})}, "errors/db/4xx", chain},
	"brief 404s":         {script: script{0: set("ads", fault{notFound: true}), 50: set("ads", fault{})}},
	"slow dependency":    {script{0: set("db", slow), 50: set("db", fault{})}, "latency/db", chain},
	"little traffic":     {script{-60: rate(1), 0: set("db", slow)}, "latency/db", chain},
	"slow in the middle": {script{0: set("orders", slow)}, "latency/orders", "orders → web"},
	"slow over TCP":      {script{0: set("cache", slow)}, "latency/cache", "cache → search"},
	"hung dependency":    {script{0: set("db", fault{hangs: true}), 50: set("db", fault{})}, "latency/db", chain},
	"hung in the middle": {script{0: set("orders", fault{hangs: true})}, "latency/orders", "orders → web"},
	"hung over TCP":      {script{0: set("cache", fault{hangs: true})}, "latency/cache", "cache → search"},
	"noisy baseline":     {script{-60: set("orders", fault{batch: time.Second}), 0: set("db", slow)}, "latency/db", chain},
	"removed service":    {script{0: (*simulation).deregister}, "service_empty/db", chain},
	"slow network":       {script{0: set("db", fault{transit: time.Second})}, "network_slow/vm-db", chain},
	"rate limit":         {script{0: set("db", fault{reason: "rate-limited"})}, "rate_limited/db", chain},
	"circuit breaker":    {script{0: set("db", fault{reason: "overload"})}, "limit_reached/orders/db", chain},
	"denied": {
		script{0: set("db", denied), 50: both(set("db", fault{}), func(s *simulation) { s.allow("orders", "db", 0) })}, "denied/orders/db", chain,
	},
	"dead host with a late lease": {script{
		0:  both(set("db", dropped), func(s *simulation) { s.silent["db"] = true }),
		5:  (*simulation).reportUnreachable,
		18: func(s *simulation) { put(s, state.Leases, "vm-db", catalog.Lease{Server: "s1", Lost: true}) },
	}, "node_stale/vm-db", chain},
	"dead host with gRPC callers": {script{
		0:  both(set("db", lostGRPC), func(s *simulation) { s.silent["db"] = true }),
		10: func(s *simulation) { put(s, state.Leases, "vm-db", catalog.Lease{Server: "s1", Lost: true}) },
	}, "node_stale/vm-db", chain},
	"blocked port with gRPC callers": {script{0: set("db", lostGRPC)}, "port_blocked/vm-db", chain},
	"host returns before its callers notice": {script{
		0:  both(set("db", dropped), func(s *simulation) { s.silent["db"] = true }),
		5:  (*simulation).reportUnreachable,
		10: func(s *simulation) { put(s, state.Leases, "vm-db", catalog.Lease{Server: "s1", Lost: true}) },
		20: func(s *simulation) { put(s, state.NodeStatuses, "vm-orders", catalog.NodeStatus{}) },
		50: func(s *simulation) {
			s.silent["db"] = false
			put(s, state.Leases, "vm-db", catalog.Lease{Server: "s1", Since: time.Now()})
			s.reportUnreachable()
		},
		54: both(set("db", fault{}), func(s *simulation) { put(s, state.NodeStatuses, "vm-orders", catalog.NodeStatus{}) }),
	}, "node_stale/vm-db", chain},
	"dead proxy whose ejection outlasts it": {script{
		0: set("db", fault{reason: "connect-failed", cause: "connection refused"}),
		4: func(s *simulation) {
			s.report("vm-db", catalog.Problem{Code: catalog.ProblemProxyDown, Kind: "detached", Severity: catalog.SeverityDown, Text: "no"})
			s.reportUnreachable()
		},
		50: both(set("db", fault{}), func(s *simulation) { put(s, state.NodeStatuses, "vm-db", catalog.NodeStatus{}) }),
	}, "proxy_down/vm-db/detached", chain},
	"crashed proxy that may have lost data": {script{
		0: set("db", fault{reason: "connect-failed", cause: "connection refused"}),
		4: func(s *simulation) {
			put(s, state.NodeStatuses, "vm-db", catalog.NodeStatus{Problems: []catalog.Problem{
				{Code: catalog.ProblemProxyDown, Kind: "detached", Severity: catalog.SeverityDown, Text: "no"},
				{Code: catalog.ProblemDataLost, Kind: "crash", Severity: catalog.SeverityWarning, Text: "lost"},
			}})
		},
		50: both(set("db", fault{}), func(s *simulation) { put(s, state.NodeStatuses, "vm-db", catalog.NodeStatus{}) }),
	}, "proxy_down/vm-db/detached", chain},
	"dead proxy whose caller lost data": {script{
		0: set("db", fault{reason: "connect-failed", cause: "connection refused"}),
		4: func(s *simulation) {
			s.report("vm-db", catalog.Problem{Code: catalog.ProblemProxyDown, Kind: "detached", Severity: catalog.SeverityDown, Text: "no"})
		},
		16: func(s *simulation) {
			s.report("vm-orders", catalog.Problem{
				Code: catalog.ProblemDataLost, Kind: "undelivered", Severity: catalog.SeverityWarning,
				Service: "default/orders", Subject: "db", Text: "lost",
			})
		},
	}, "proxy_down/vm-db/detached", chain},
	"proxy that is short of CPU": {script{
		0: set("db", fault{transit: time.Second}),
		4: func(s *simulation) {
			s.report("vm-db", catalog.Problem{Code: "proxy_capacity", Kind: "cpu", Severity: catalog.SeverityWarning, Text: "no"})
		},
	}, "proxy_capacity/vm-db/cpu", chain},
	"overloaded proxy": {script{
		0: set("db", fault{reason: "overload"}),
		4: func(s *simulation) {
			s.report("vm-db", catalog.Problem{
				Code: "proxy_overloaded", Kind: "memory", Severity: catalog.SeverityError, Service: "default/db", Text: "no",
			})
		},
	}, "proxy_overloaded/vm-db/db/memory", chain},
	"dead proxy that reset its connections": {script{
		0: set("db", fault{reason: "connect-failed", cause: "connection refused"}),
		4: func(s *simulation) {
			s.report("vm-db", catalog.Problem{Code: catalog.ProblemProxyDown, Kind: "detached", Severity: catalog.SeverityDown, Text: "no"})
			s.reportUnreachableWith("read: connection reset by peer")
		},
		50: both(set("db", fault{}), func(s *simulation) { put(s, state.NodeStatuses, "vm-db", catalog.NodeStatus{}) }),
	}, "proxy_down/vm-db/detached", chain},
	"frozen proxy whose ejection outlasts it": {script{
		0:  set("db", dropped),
		4:  both(reportHungProxy("vm-db"), (*simulation).reportUnreachable),
		50: both(set("db", fault{}), func(s *simulation) { put(s, state.NodeStatuses, "vm-db", catalog.NodeStatus{}) }),
	}, "plan/vm-db/proxy-hung", chain},
	"frozen proxy with open requests": {script{
		0: set("db", fault{hangs: true}),
		4: reportHungProxy("vm-db"),
	}, "plan/vm-db/proxy-hung", chain},
	"frozen proxy that blocks a pool": {script{
		0: set("cache", fault{blocksPool: true}),
		4: reportHungProxy("vm-cache"),
	}, "plan/vm-cache/proxy-hung", ""},
	"failing dependency whose ejection outlasts it": {script{
		0: set("db", failing),
		20: func(s *simulation) {
			s.report("vm-web", catalog.Problem{
				Code: catalog.ProblemEjected, Severity: catalog.SeverityWarning, Service: "default/orders", Node: "vm-orders", Instance: "orders",
			})
		},
		50: set("db", fault{}),
	}, "errors/db", chain},
	"canceled gRPC calls": {script{
		-60: set("orders", fault{grpc: true, cancelAfter: 500 * time.Millisecond}), 0: set("db", slow),
	}, "latency/db", chain},
	"timeouts of a service that is always slow": {script{
		-60: set("orders", fault{delay: 1500 * time.Millisecond, cancelAfter: 2 * time.Second}), 0: set("db", slow),
	}, "latency/db", chain},
	"blocked port": {
		script{0: set("db", dropped), 14: (*simulation).reportUnreachable}, "port_blocked/vm-db", chain,
	},
	"handshakes time out": {script{
		0:  set("db", fault{reason: "connect-failed", cause: "the TLS handshake timed out", transit: time.Second}),
		14: func(s *simulation) { s.reportUnreachableWith("the TLS handshake timed out") },
	}, "handshake_timeout/vm-db", chain},
	"blocked open connections": {script{0: set("db", fault{reason: "timeout", transit: time.Second})}, "port_blocked/vm-db", chain},
	"blocked outbound": {script{
		0: both(set("orders", dropped), set("ads", dropped)),
	}, "port_blocked/vm-web", "orders"},
	"crash with a late check": {script{
		0:  set("db", fault{reason: "upstream-reset"}),
		15: crash("db"),
		50: both(set("db", fault{}), func(s *simulation) { s.setHealth("db", catalog.HealthPassing, "") }),
	}, "service_down/db", chain},
	"recovery after an old change": {script{
		-60: reroute("db"),
		0:   crash("db"),
		50:  func(s *simulation) { s.setHealth("db", catalog.HealthPassing, "") },
		56:  set("db", fault{}),
	}, "service_down/db", chain},
	"recovery without new calls": {script{
		-60: reroute("db"),
		0:   crash("db"),
		50:  both(rate(0), func(s *simulation) { s.setHealth("db", catalog.HealthPassing, "") }),
	}, "service_down/db", chain},

	"ejection after the last timeouts": {slowdownWithEjectionAt(58), "latency/db", chain},
	"ejection after the recovery":      {slowdownWithEjectionAt(63), "latency/db", chain},

	"route to nowhere":  {script{0: both(reroute("db"), set("db", fault{reason: "no-healthy-instance"}))}, "change/db", chain},
	"timeout too short": {script{0: both(reroute("db"), set("db", fault{reason: "timeout", transit: time.Millisecond}))}, "change/db", chain},

	"intermittent errors": {script{
		-20: set("ads", failing), 2: set("ads", fault{}), 14: set("ads", failing), 52: set("ads", fault{}), 66: set("ads", failing),
	}, "errors/ads", ""},
	"route to nowhere after a spike": {script{-3: set("db", slow), 0: both(reroute("db"), set("db", fault{reason: "no-healthy-instance"}))}, "change/db", chain},

	"crash with a last resort":   {script{0: both(crash("db"), set("db", stopped))}, "service_down/db", chain},
	"route to stopped instances": {script{-3: set("db", slow), 0: both(reroute("db"), set("db", stopped))}, "change/db", chain},

	"harmless change and errors": {script{0: both(reroute("db"), set("db", failing))}, "errors/db", chain},
	"harmless change and crash":  {script{0: both(reroute("db"), crash("db"))}, "service_down/db", chain},
	"change to a caller":         {script{0: both(reroute("orders"), set("db", failing))}, "errors/db", chain},
	"blocked port with retries": {script{0: func(s *simulation) { s.faults["db"] = fault{transit: time.Second, retried: true} }, 18: func(s *simulation) {
		s.reportUnreachable()
	}}, "port_blocked/vm-db", chain},
	"two incidents":    {script{0: both(set("db", slow), set("search", failing))}, "errors/search latency/db", chain},
	"two in one chain": {script{0: both(set("db", slow), set("web", failing))}, "errors/web latency/db", chain},
	"two crashes": {
		script{0: crash("db"), 9: crash("orders")}, "service_down/db service_down/orders", "orders → web",
	},
	"an old denial":        {script{-60: set("ads", denied), 0: set("web", fault{failEvery: 1})}, "denied/web/ads errors/web", ""},
	"a tolerated failure":  {script{-30: set("ads", failing), 0: set("web", failing)}, "errors/ads errors/web", ""},
	"expiring":             {script{0: func(s *simulation) { s.allow("web", "orders", 5*time.Minute) }}, "intention_expiring/orders/web→orders", ""},
	"expiring, used daily": {script{0: func(s *simulation) { s.allow("cron", "db", 5*time.Minute) }}, "intention_expiring/db/cron→db", ""},
	"expiring, but unused": {script: script{0: func(s *simulation) { s.allow("web", "db", 5*time.Minute) }}},
	"expiring, but new":    {script: script{0: func(s *simulation) { s.allow("web", "orders", 2*time.Hour) }}},
	"expiring, but covered": {script: script{0: func(s *simulation) {
		s.allow("web", "orders", 5*time.Minute)
		s.allow("*", "orders", 0)
	}}},
}

// slowdownWithEjectionAt returns a slowdown of db that ends in timeouts. A caller reports the resulting ejection later.
func slowdownWithEjectionAt(second int) script {
	return script{
		0:  set("db", slow),
		46: set("db", fault{delay: time.Second, failEvery: 1}),
		50: set("db", fault{}),
		second: func(s *simulation) {
			s.report("vm-orders", catalog.Problem{
				Code: catalog.ProblemEjected, Severity: catalog.SeverityWarning,
				Service: "default/db", Node: "vm-db", Instance: "db",
			})
		},
	}
}

func rootCauses(alerts []client.Alert) (ids []string) {
	for _, a := range alerts {
		if a.CausedBy == "" {
			ids = append(ids, strings.NewReplacer("default/", "", " ", "").Replace(a.ID))
		}
	}
	slices.Sort(ids)
	return ids
}

// shortScenarios are the scenarios that make test runs: one of each kind of incident, and of harmless noise.
var shortScenarios = []string{
	"a spike of errors", "a spike of latency", "noisy baseline", "failing dependency", "404 to everything",
	"slow in the middle", "hung over TCP", "slow network", "rate limit", "denied", "dead host with a late lease",
	"overloaded proxy", "blocked port", "route to nowhere", "harmless change and crash", "two incidents", "expiring",
	"frozen proxy with open requests", "frozen proxy that blocks a pool",
}

// No second may show a wrong root cause. The right ones must show from second 30 until the repair at 50, if there is one, even on a server
// that has just started, and with an election before every step of five seconds (every scan with FULL=1).
func TestScenarios(t *testing.T) {
	secondsPerScan := check.Sweep(5, 1)

	for _, name := range check.Sweep(shortScenarios, slices.Sorted(maps.Keys(scenarios))) {
		scenario, exists := scenarios[name]
		if !exists {
			t.Fatalf("shortScenarios names the unknown scenario %q", name)
		}

		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s, want := newSimulation(t), strings.Fields(scenario.causes)
				running, repaired := s.cluster(), scenario.script[50] != nil
				for second := -60; second <= 75; second++ {
					if event := scenario.script[second]; event != nil {
						event(s)
					}
					s.tick()

					newServer := second == 12 || second == 49
					if second < 0 || second%secondsPerScan != 0 && !newServer {
						continue
					}
					running.stable = *stable || second%5 != 0 && !check.Full()
					alerts := running.scan().Alerts
					if newServer {
						alerts = s.monitor().Alerts(t.Context())
					}
					got, due := rootCauses(alerts), second >= 30 && (second < 50 || !repaired)
					hasPath := slices.ContainsFunc(alerts, func(a client.Alert) bool { return strings.ReplaceAll(a.Path, "default/", "") == scenario.path })
					switch {
					case slices.ContainsFunc(got, func(id string) bool { return !slices.Contains(want, id) }), due && !slices.Equal(got, want):
						t.Fatalf("second %d: got the causes %q, want %q\n%+v", second, got, want, alerts)
					case due && scenario.path != "" && !hasPath:
						t.Fatalf("second %d: no symptom has the path %s\n%+v", second, scenario.path, alerts)
					case repaired && second == 75 && len(alerts) > 0:
						t.Fatalf("alerts remain after the repair: %+v", alerts)
					}
				}
			})
		})
	}
}

// A large mesh asks its hosts for denials only when the counts show some.
func TestLargeMeshReportsDenials(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newSimulation(t)
		for i := range 150 {
			put(s, state.Leases, fmt.Sprint("idle-", i), catalog.Lease{Server: "s1"})
		}

		monitor := s.monitor()
		run := func(seconds int) (causes []string) {
			for range seconds {
				s.tick()
				causes = rootCauses(monitor.Alerts(t.Context()))
			}
			return causes
		}

		if got := run(40); len(got) > 0 {
			t.Fatalf("got the causes %q in a healthy mesh", got)
		}

		set("ads", denied)(s)
		if got := run(5); !slices.Equal(got, []string{"denied/web/ads"}) {
			t.Errorf("got the causes %q, want the denial", got)
		}
	})
}

package alert_test

import (
	"cmp"
	"flag"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/tests/testutil/check"
)

var seeds = flag.Uint64("seeds", 1, "how many random runs of each trend, and how many healthy hours, to simulate")

const (
	// The notifier scans every scanInterval. It sends an alert that has been active for holdTime, and resolves one that has been absent as long.
	scanInterval, holdTime = 10, 30
	// dueAfter is when an incident must have an alert, for its notification to go out within five minutes.
	dueAfter = 260
	// repairAt is late enough for the incident to be most of the history.
	repairAt = 440
)

// when returns a defect that affects the matching requests.
func when(matches func(request) bool, effect response) func(request) response {
	return func(r request) response {
		if !matches(r) {
			return response{}
		}
		return effect
	}
}

func status(code int) response { return response{status: code} }

func late(d time.Duration) response { return response{delay: d} }

func every(period int, event func(*randomMesh)) func(*randomMesh) {
	return func(m *randomMesh) {
		if m.second%period == 0 {
			event(m)
		}
	}
}

// ejectBrokenInstance ejects db's instance on the first spare node after two seconds, and then probes it with exponential backoff.
func ejectBrokenInstance(m *randomMesh) {
	switch {
	case m.second == 2:
		m.ejected = request{to: "db", node: spareNodes[0]}
		m.report("vm-orders", catalog.Problem{
			Code: catalog.ProblemEjected, Severity: catalog.SeverityWarning, Service: "default/db", Node: spareNodes[0], Instance: "db",
		})
	case m.second == repairAt-1:
		m.ejected = request{}
		put(m.simulation, state.NodeStatuses, "vm-orders", catalog.NodeStatus{})
	case m.second > 2 && m.second&(m.second-1) == 0:
		m.probe = true
	}
}

// slowAndFailing delays every call to search's instance on the first spare node, and fails half of them.
func slowAndFailing(r request) (got response) {
	if r.to != "search" || r.node != spareNodes[0] {
		return got
	}

	got.delay = time.Second
	if r.luck < 0.5 {
		got.status = 500
	}

	return got
}

// avoidSlowInstance sends that instance only occasional calls, and fewer of them over time, as a load balancer does.
func avoidSlowInstance(m *randomMesh) {
	switch m.second {
	case 0:
		m.ejected = request{to: "search", node: spareNodes[0]}
	case repairAt - 1:
		m.ejected = request{}
	default:
		m.probe = m.second < 45 && m.second%5 == 1 || m.second%16 == 0
	}
}

type trendCase struct {
	prepare func(*randomMesh)
	defect  func(request) response
	// during runs every second of the incident.
	during func(*randomMesh)
	// cause is the ID of the only root cause, without the namespace. Its text must include mentions. symptom, if set, must be listed under it.
	cause, mentions, symptom string
	// otherName is an ID that the cause may have instead, depending on which evaluation finds it first. Once sent, it must keep its ID.
	otherName string
	// early lists the root causes that may show before the right one, for too short a time to be sent.
	early []string
	// warmUp defaults to one minute, and recovery, the time that the alert may outlast the repair, to 90 seconds.
	warmUp, recovery int
}

var trendCases = map[string]trendCase{
	"one endpoint": {
		defect: when(func(r request) bool { return r.endpoint == "POST /checkout" }, status(500)),
		cause:  "errors/web", mentions: "one endpoint fail with status 500",
	},
	"one gRPC method deep in a chain": {
		defect: when(func(r request) bool { return r.endpoint == "POST /db.Store/Put" }, status(501)),
		cause:  "errors/db", mentions: "one endpoint fail with status 501", symptom: "errors/web",
	},
	"one HTTP method": {
		defect: when(func(r request) bool { return r.to == "web" && strings.HasPrefix(r.endpoint, "POST") }, status(405)),
		cause:  "errors/web/4xx", mentions: "405",
	},
	"rarely called": {
		defect: when(func(r request) bool { return r.to == "ads" }, status(503)),
		cause:  "errors/ads", mentions: "100% of its calls fail", recovery: 120,
	},
	"bursts": {
		defect: when(func(r request) bool { return r.to == "orders" && r.second%20 < 3 }, status(500)),
		cause:  "errors/orders", symptom: "errors/web",
	},
	"rare bursts": {
		defect: when(func(r request) bool { return r.to == "web" && r.second%100 < 5 }, status(502)),
		cause:  "errors/web", mentions: "recurs in bursts", recovery: 240,
	},
	"401 for everyone": {
		defect: when(func(r request) bool { return r.to == "web" }, status(401)),
		cause:  "errors/web/4xx", mentions: "of its calls fail with status 401",
	},
	"401 with old agents": {
		prepare: func(m *randomMesh) { m.classesOnly = true },
		defect:  when(func(r request) bool { return r.to == "web" }, status(401)),
		cause:   "errors/web/4xx", mentions: "fail with a 4xx status",
	},
	"403 for one caller": {
		defect: when(func(r request) bool { return r.from == "search" && r.to == "db" }, status(403)),
		cause:  "errors/db/4xx", mentions: "calls from search fail with status 403",
	},
	"403 for a new caller": {
		defect: when(func(r request) bool { return r.from == "ads" }, status(403)),
		during: every(2, func(m *randomMesh) { m.send("ads", "db", "POST /db.Store/Get") }),
		cause:  "errors/db/4xx", mentions: "calls from ads fail with status 403", recovery: 260,
	},
	"404 on one endpoint": {
		defect: when(func(r request) bool { return r.endpoint == "GET /home" }, status(404)),
		cause:  "errors/web/4xx", mentions: "one endpoint fail with status 404",
	},
	"404 that fails the callers": {
		defect: when(func(r request) bool { return r.endpoint == "POST /orders" }, status(404)),
		cause:  "errors/orders/4xx", symptom: "errors/web", warmUp: 180,
	},
	"429 for some calls": {
		defect: when(func(r request) bool { return r.to == "search" && r.luck < 0.3 }, status(429)),
		cause:  "errors/search/4xx", mentions: "429",
	},
	"one endpoint of a service with many callers": {
		prepare: func(m *randomMesh) { m.crowd = 850 },
		defect:  when(func(r request) bool { return r.endpoint == "POST /checkout" }, status(500)),
		cause:   "errors/web", mentions: "one endpoint fail with status 500", warmUp: 360, recovery: 150,
	},
	"low error rate": {
		defect: when(func(r request) bool { return r.to == "search" && r.luck < 0.025 }, status(500)),
		cause:  "errors/search", warmUp: 900, recovery: 300,
	},
	"errors for one caller": {
		defect: when(func(r request) bool { return r.from == "search" && r.to == "db" && r.luck < 0.5 }, status(500)),
		cause:  "errors/db", mentions: "calls from search",
	},
	"one instance behind retries": {
		prepare: func(m *randomMesh) { m.retries = true },
		defect:  when(func(r request) bool { return r.to == "db" && r.node == "spare-2" && r.luck < 0.15 }, status(500)),
		cause:   "errors/db", mentions: "instance db on spare-2",
	},
	"ejected instance": {
		defect: when(func(r request) bool { return r.to == "db" && r.node == "spare-1" }, status(500)),
		during: ejectBrokenInstance,
		cause:  "ejected/spare-1/db/db", early: []string{"errors/db"},
	},
	"one host": {
		prepare: func(m *randomMesh) { m.retries = true },
		defect:  when(func(r request) bool { return r.node == "spare-2" && r.luck < 0.3 }, status(500)),
		cause:   "node_degraded/spare-2", symptom: "errors/db", early: []string{"errors/db", "errors/orders", "errors/search"},
	},
	"one slow endpoint": {
		defect: when(func(r request) bool { return r.endpoint == "POST /orders" }, late(1500*time.Millisecond)),
		cause:  "latency/orders", mentions: "one endpoint take 1s or longer", symptom: "latency/web", warmUp: 120,
	},
	"hanging endpoint": {
		prepare: func(m *randomMesh) { m.load = 4 },
		defect:  when(func(r request) bool { return r.to == "search" && r.luck < 0.07 }, response{status: timedOut, delay: 8 * time.Second}),
		cause:   "latency/search", otherName: "errors/search", warmUp: 150, recovery: 150,
	},
	"rarely hanging endpoint": {
		prepare: func(m *randomMesh) { m.load = 3 },
		defect:  when(func(r request) bool { return r.endpoint == "POST /cart" && r.luck < 0.3 }, response{status: timedOut, delay: 8 * time.Second}),
		cause:   "latency/web", otherName: "errors/web", warmUp: 150, recovery: 240,
	},
	"slow instance that is avoided and fails": {
		defect: slowAndFailing, during: avoidSlowInstance,
		cause: "slow/search", otherName: "errors/search", warmUp: 150,
	},
	"periodic stalls": {
		defect: when(func(r request) bool { return r.to == "search" && r.second%30 < 2 }, late(1200*time.Millisecond)),
		cause:  "latency/search", mentions: "recurs in bursts",
	},
	"failing TCP sessions": {
		defect: when(func(r request) bool { return r.to == "cache" && r.second%25 < 2 }, status(500)),
		cause:  "errors/cache",
	},
	"reset TCP sessions": {
		defect: when(func(r request) bool { return r.to == "cache" && r.luck < 0.3 }, status(reset)),
		cause:  "errors/cache", mentions: "TCP sessions get no response",
	},
	"crash loop": {
		defect: when(func(r request) bool { return r.to == "db" && r.node == "spare-1" && r.second%45 < 3 }, status(502)),
		during: every(45, func(m *randomMesh) { m.crash("db", false) }),
		cause:  "flapping/db", mentions: "instance db on spare-1",
	},
	"host that keeps disconnecting": {
		during: func(m *randomMesh) {
			put(m.simulation, state.Leases, "vm-ads", catalog.Lease{Server: "s1", Lost: m.second%70 < 15})
		},
		cause: "node_stale/vm-ads", recovery: 150,
	},
}

// shortTrends are the cases that make test runs.
var shortTrends = []string{"403 for one caller", "one slow endpoint", "one host", "crash loop"}

// Each incident must have one root cause, from dueAfter until its repair. The alert must then resolve, and nothing else may ever be blamed.
func TestTrends(t *testing.T) {
	t.Parallel()

	for _, name := range check.Sweep(shortTrends, slices.Sorted(maps.Keys(trendCases))) {
		c, ok := trendCases[name]
		if !ok {
			t.Fatalf("unknown case %q", name)
		}

		for seed := range *seeds {
			t.Run(fmt.Sprint(name, "/", seed), func(t *testing.T) {
				t.Parallel()
				synctest.Test(t, func(t *testing.T) { c.run(t, newRandomMesh(t, seed)) })
			})
		}
	}
}

func (c trendCase) run(t *testing.T, m *randomMesh) {
	t.Helper()

	if c.prepare != nil {
		c.prepare(m)
	}

	servers, detected := m.cluster(), 0
	servers.stable = servers.stable || m.crowd > 0 // fetching that much history for every scan would take too long
	activeFor, absentFor := 0, 0
	end := repairAt + cmp.Or(c.recovery, 90)

	for m.second = -cmp.Or(c.warmUp, 60); m.second < end+30; {
		if m.defect = nil; m.second >= 0 && m.second < repairAt {
			m.defect = c.defect
			m.step(c.during)
		} else {
			m.step(nil)
		}

		if m.second%scanInterval != 0 {
			continue
		}

		alerts := servers.scan().Alerts
		if activeFor <= holdTime && slices.Equal(rootCauses(alerts), []string{c.otherName}) {
			c.cause, c.otherName, activeFor = c.otherName, c.cause, 0
		}

		if problem := c.judge(alerts, m.second, end); problem != "" {
			t.Fatalf("second %d: %s\n%s", m.second, problem, describe(alerts))
		}

		if slices.Contains(rootCauses(alerts), c.cause) {
			activeFor, absentFor = activeFor+scanInterval, 0
		} else if absentFor += scanInterval; activeFor <= holdTime {
			activeFor = 0
		} else if absentFor > holdTime && m.second < repairAt {
			t.Fatalf("second %d: the alert was sent, and then resolved before the repair\n%s", m.second, describe(alerts))
		}

		if detected == 0 && slices.Contains(rootCauses(alerts), c.cause) {
			detected = m.second
			t.Logf("second %d:\n%s", detected, describe(alerts))
		}
	}
}

// judge returns what is wrong with the alerts of one scan, or "".
func (c trendCase) judge(alerts []client.Alert, second, end int) string {
	roots, due := rootCauses(alerts), second >= dueAfter && second < repairAt
	text := strings.ReplaceAll(describe(alerts), "default/", "")

	wrong := slices.ContainsFunc(roots, func(id string) bool { return id != c.cause && (due || !slices.Contains(c.early, id)) })

	switch {
	case wrong || len(roots) > 0 && second <= 0:
		return "a root cause is wrong"
	case len(roots) > 0 && second > end:
		return "the alert has outlasted the repair"
	case due && len(roots) == 0:
		return "no alert is active"
	case strings.Contains(text, "/checkout") || strings.Contains(text, "/db.Store") || strings.Contains(text, "POST"):
		return "an alert reveals an endpoint"
	case second == repairAt-100 && !strings.Contains(text, c.mentions):
		return "the alert doesn't mention " + c.mentions
	case second == repairAt-100 && c.symptom != "" && !strings.Contains(text, c.symptom+" ("+c.cause+")"):
		return "the symptom " + c.symptom + " is missing"
	default:
		return ""
	}
}

// A new leader has only the hosts' history, in which the incident may have lasted far longer than the healthy traffic.
func TestNewServerFindsOldTrend(t *testing.T) {
	t.Parallel()

	names := []string{"one endpoint", "401 for everyone", "rarely called"}

	for _, name := range check.Sweep(names[:1], names) {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				c, m := trendCases[name], newRandomMesh(t, 0)
				m.load = 1

				for m.second = -2400; m.second < 4500; m.step(nil) {
					if m.second == 0 {
						m.defect = c.defect
					}
				}

				alerts := m.monitor().Alerts(t.Context())
				if !slices.Equal(rootCauses(alerts), []string{c.cause}) {
					t.Errorf("got these alerts, want %s:\n%s", c.cause, describe(alerts))
				}
			})
		})
	}
}

// routine adds what happens in a healthy mesh: deploys, a scanner, a batch job, and traffic that rises and falls.
func routine(m *randomMesh) {
	const deployInterval = 420

	deployed := []string{"db", "web", "search", "orders"}[m.second/deployInterval%4]
	sinceDeploy := m.second % deployInterval

	// An instance drops its calls for a second, and is then slow while it warms up.
	m.defect = func(r request) response {
		switch {
		case r.to != deployed || r.node != "vm-"+deployed || sinceDeploy > 4:
			return response{}
		case sinceDeploy == 0:
			return status(503)
		default:
			return late(700 * time.Millisecond)
		}
	}

	if m.second%120 == 0 {
		m.crash("orders", true)
	}
	if m.second%900 > 700 {
		for range m.poisson(8) {
			m.send("edge", "web", m.pick("GET /wp-admin", "GET /wp-login"))
		}
	}
	if m.second%1300 > 1100 && m.second%3 == 0 {
		m.send("ads", "orders", "GET /export")
	}
	if m.second%600 == 599 {
		m.load = min(max(m.load*(0.6+m.random.Float64()), 1), 12)
	}
}

func TestHealthyHours(t *testing.T) {
	t.Parallel()

	seconds := check.Sweep(900, 3600) // the short run has three deploys and the scanner

	for seed := range *seeds {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				m := newRandomMesh(t, seed)
				m.load = []float64{3, 1, 8}[seed%3]

				for monitor := m.monitor(); m.second < seconds; {
					if m.step(routine); m.second%scanInterval != 0 {
						continue
					}
					if alerts := monitor.Alerts(t.Context()); len(alerts) > 0 {
						t.Fatalf("second %d:\n%s", m.second, describe(alerts))
					}
				}
			})
		})
	}
}

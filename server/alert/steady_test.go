package alert_test

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/lifecycle"
	"github.com/meshd/meshd/tests/testutil/check"
)

// A journey is what happens to one request to web, as the calls that it consists of. It may skip any of them.
type journey func(m *randomMesh, call func(from, to string, got response))

// A hop is a call with its result. Equal hops are counted together, so that an hour of heavy traffic is cheap to simulate.
type hop struct {
	from, to string
	response
}

// blocked is the status of a call that no intention allows.
const blocked = 403

// failAt returns a response that is an error with some probability.
func (m *randomMesh) failAt(rate float64) response {
	if m.random.Float64() < rate {
		return status(500)
	}

	return status(200)
}

// during returns a rate from one second on, and 0 before that.
func (m *randomMesh) during(from int, rate float64) float64 {
	if m.second < from {
		return 0
	}

	return rate
}

// travel simulates one second in which requests arrive at random.
func (m *randomMesh) travel(each journey) {
	hops := map[hop]uint64{}
	for range m.poisson(m.load) {
		each(m, func(from, to string, got response) { hops[hop{from, to, got}]++ })
	}

	now, batch := time.Now(), tally.Table{}
	for h, n := range hops {
		call := flow.Call{Source: id(h.from), Destination: id(h.to), Method: "GET", Path: "/"}
		k := tally.Key{Call: call, Decision: flow.Passed, Class: uint8(h.status / 100), Status: uint16(h.status)}
		v := tally.Value{First: now.Unix(), Last: now.Unix(), Counts: flow.Counts{Requests: n}}
		sides := []tally.Side{tally.Sent, tally.Received, tally.Attempt}

		if h.status == blocked {
			k.Decision, v.Denied, sides = flow.Denied, n, []tally.Side{tally.Unsent}
			m.records = append(m.records[max(len(m.records)-50, 0):],
				flow.Record{Time: now, Node: "vm-" + h.from, Source: call.Source, Destination: call.Destination, Verdict: flow.Denied})
		} else {
			v.Latency.Observe(4*time.Millisecond+h.delay, n)
		}
		if h.status >= 500 {
			v.Errors = n
		}

		for _, side := range sides {
			if k.Side = side; side == tally.Attempt {
				k.Node, k.Instance, k.Method, k.Path, k.Status = "vm-"+h.to, h.to, "", "", 0
			}
			batch.Add(&k, &v)
		}
	}

	m.seq++
	m.store.Add(tally.Batch{Session: "proxy", Seq: m.seq, Time: now.Unix(), Table: batch.Encode()})

	<-time.After(time.Second)
	m.second++
}

// An alertLog is what an operator has seen of the alerts so far. IDs omit the namespace.
type alertLog struct {
	servers *cluster
	latest  lifecycle.Scan
	// raised counts how often each alert has appeared, and sent how often it has fired as a root cause.
	raised, sent map[string]int
	// headlines and causes hold every summary and root cause that each alert has had. A root cause has the cause "".
	headlines, causes map[string]map[string]bool
}

func shortID(id string) string { return strings.ReplaceAll(id, "default/", "") }

func (m *randomMesh) newAlertLog() *alertLog {
	servers := m.cluster()
	servers.stable = true

	return &alertLog{
		servers: servers, raised: map[string]int{}, sent: map[string]int{},
		headlines: map[string]map[string]bool{}, causes: map[string]map[string]bool{},
	}
}

// watch simulates traffic until a second, with a new leader every ten minutes.
func (l *alertLog) watch(m *randomMesh, until int, each journey) {
	for m.second < until {
		if m.travel(each); m.second%600 == 300 {
			l.servers.elect()
		}
		if m.second%scanInterval == 0 {
			l.add(l.servers.scan())
		}
	}
}

func (l *alertLog) add(scan lifecycle.Scan) {
	for _, a := range scan.Alerts {
		id, before := shortID(a.ID), l.latest.States[a.ID]
		if l.raised[id] == 0 {
			l.headlines[id], l.causes[id] = map[string]bool{}, map[string]bool{}
		}
		if !before.Active {
			l.raised[id]++
		}
		if a.CausedBy == "" && before.Phase == lifecycle.Pending && scan.States[a.ID].Phase == lifecycle.Firing {
			l.sent[id]++
		}
		l.headlines[id][a.Summary], l.causes[id][shortID(a.CausedBy)] = true, true
	}

	l.latest = scan
}

func (l *alertLog) isActive(id string) bool {
	return slices.ContainsFunc(l.latest.Alerts, func(a client.Alert) bool { return shortID(a.ID) == id })
}

// simulateRandom runs a subtest on a fake clock for each seed. The name varies the random numbers.
func simulateRandom(t *testing.T, name string, load float64, run func(*testing.T, *randomMesh)) {
	t.Helper()

	for seed := range *seeds {
		t.Run(fmt.Sprintf("%s,%g calls,seed %d", name, load, seed), func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				for _, b := range []byte(t.Name()) {
					seed = 31*seed + uint64(b)
				}

				m := newRandomMesh(t, seed)
				m.load = load
				run(t, m)
			})
		})
	}
}

// A steady error rate is one problem, however often chance takes it below a threshold.
func TestSteadyErrorRates(t *testing.T) {
	t.Parallel()

	const alertID, clearlyAbove = "errors/web", 0.1

	for _, healthyFor := range []int{0, 600} {
		for _, rate := range check.Size([]float64{0.1}, []float64{0.02, 0.04, 0.05, 0.07, 0.1, 0.2, 0.5}) {
			for _, load := range check.Size([]float64{1}, []float64{0.2, 1, 5, 20, 100}) {
				simulateRandom(t, fmt.Sprintf("%g%% after %ds", 100*float32(rate), healthyFor), load, func(t *testing.T, m *randomMesh) {
					t.Helper()

					log := m.newAlertLog()
					log.watch(m, healthyFor+check.Size(900, 3600), func(m *randomMesh, call func(string, string, response)) {
						call("edge", "web", m.failAt(m.during(healthyFor, rate)))
					})

					if n := log.raised[alertID]; n != len(log.raised) || (n > 0 || rate >= clearlyAbove) && !log.isActive(alertID) {
						t.Errorf("want one lasting alert; raised %v, sent %v, active: %t", log.raised, log.sent, log.isActive(alertID))
					}
					if len(log.headlines[alertID]) > 1 {
						t.Errorf("the alert had %d headlines", len(log.headlines[alertID]))
					}
				})
			}
		}
	}
}

// firstAt and secondAt are the starts of two incidents.
const firstAt, secondAt = 300, 480

// withDependency returns the journey of a request for which web calls ads, but ignores the result.
func withDependency(webFrom, adsFrom int) journey {
	return func(m *randomMesh, call func(string, string, response)) {
		call("web", "ads", m.failAt(m.during(adsFrom, 0.3)))
		call("edge", "web", m.failAt(m.during(webFrom, 0.2)))
	}
}

// withFlakyVersion returns the journey of the demo: one version makes a denied call that it can do without, and fails half of its own.
func withFlakyVersion(from int) journey {
	return func(m *randomMesh, call func(string, string, response)) {
		got := status(200)
		if m.random.Float64() < m.during(from, 0.3) {
			call("web", "ads", status(blocked))
			got = m.failAt(0.5)
		}
		call("edge", "web", got)
	}
}

// withLaterDenial returns the journey of a request that web fails once its calls to orders are denied.
func withLaterDenial(trouble func(*randomMesh) response) journey {
	return func(m *randomMesh, call func(string, string, response)) {
		got, dependency := trouble(m), status(200)
		if m.second >= secondAt {
			got.status, dependency = 500, status(blocked)
		}
		call("web", "orders", dependency)
		call("edge", "web", got)
	}
}

var incidentPairs = map[string]struct {
	journey journey
	// causes maps each alert to the only root cause that it may ever have, or to "" if it is one.
	causes map[string]string
}{
	"flaky version from the start": {withFlakyVersion(0), map[string]string{"errors/web": "", "denied/web/ads": ""}},
	"flaky version":                {withFlakyVersion(firstAt), map[string]string{"errors/web": "", "denied/web/ads": ""}},
	"dependency fails first":       {withDependency(secondAt, firstAt), map[string]string{"errors/web": "", "errors/ads": ""}},
	"caller fails first":           {withDependency(firstAt, secondAt), map[string]string{"errors/web": "", "errors/ads": ""}},
	"errors before a denial": {
		withLaterDenial(func(m *randomMesh) response { return m.failAt(m.during(firstAt, 0.2)) }),
		map[string]string{"errors/web": "", "denied/web/orders": ""},
	},
	"latency before a denial": {
		withLaterDenial(func(m *randomMesh) response {
			return response{status: 200, delay: time.Duration(m.during(firstAt, float64(time.Second)))}
		}),
		map[string]string{"latency/web": "", "denied/web/orders": "", "errors/web": "denied/web/orders"},
	},
	"separate services": {
		func(m *randomMesh, call func(string, string, response)) {
			call("edge", "web", m.failAt(m.during(firstAt, 0.2)))
			call("edge", "search", m.failAt(m.during(firstAt, 0.2)))
		},
		map[string]string{"errors/web": "", "errors/search": ""},
	},
	"related after all": {
		func(m *randomMesh, call func(string, string, response)) {
			got := m.failAt(m.during(firstAt, 0.15))
			call("web", "orders", got)
			call("edge", "web", got)
		},
		map[string]string{"errors/orders": "", "errors/web": "errors/orders"},
	},
}

func TestIncidentPairs(t *testing.T) {
	t.Parallel()

	for name, c := range incidentPairs {
		for _, load := range check.Size([]float64{2.5}, []float64{1, 2.5, 10, 50}) {
			simulateRandom(t, name, load, func(t *testing.T, m *randomMesh) {
				t.Helper()

				log := m.newAlertLog()
				log.watch(m, check.Size(660, 1800), c.journey)

				for id, want := range c.causes {
					if got := slices.Sorted(maps.Keys(log.causes[id])); !slices.Equal(got, []string{want}) {
						t.Errorf("%s had the causes %q, want %q", id, got, want)
					}
					if log.raised[id] != 1 || !log.isActive(id) {
						t.Errorf("%s was raised %d times, and is active: %t", id, log.raised[id], log.isActive(id))
					}
				}
				for id, causes := range log.causes {
					if _, expected := c.causes[id]; causes[""] && !expected {
						t.Errorf("%s was a root cause", id)
					}
				}
			})
		}
	}
}

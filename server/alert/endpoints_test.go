package alert_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/server/internal/query"
)

// Long calls start to end, in addition to the usual fast ones.
func TestWaitingIsNotSlow(t *testing.T) {
	const duration = 20 * time.Second

	for name, test := range map[string]struct {
		to   string
		call flow.Call
		// headers is the time until the response starts.
		headers time.Duration
		want    string
	}{
		"slow requests":  {"db", flow.Call{Method: "GET"}, duration, "latency/db"},
		"WebSockets":     {"db", flow.Call{Method: "GET", Upgrade: "websocket"}, time.Millisecond, ""},
		"streams":        {"db", flow.Call{Method: "GET"}, time.Millisecond, ""},
		"long polls":     {"db", flow.Call{Method: "GET", Path: "/poll"}, duration, ""},
		"blocking reads": {"cache", flow.Call{}, duration, ""},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				call := test.call
				call.Source, call.Destination = id("worker"), id(test.to)

				fast := func(s *simulation) {
					for range 4 {
						s.call("worker", test.to)
					}
				}
				long := func(s *simulation) {
					now := time.Now().Unix()
					for _, side := range []tally.Side{tally.Sent, tally.Received} {
						s.rows[now].Add(&tally.Key{Call: call, Side: side, Time: now}, new(outcome(test.to, duration, false)))
					}
					s.count("worker", test.to, 0, outcome(test.to, test.headers, false), tally.Attempt)
				}

				events := script{}
				for second := range 120 {
					events[-second], events[second+1] = fast, both(fast, long)
				}

				if got := newSimulation(t).cluster().recorded(events, -60, 120); got != test.want {
					t.Errorf("got the incidents %q, want %q", got, test.want)
				}
			})
		})
	}
}

// lateHosts is a simulation in which one node misses the queries about endpoints.
type lateHosts struct {
	*simulation
	late        string
	hourQueries int
}

func (h *lateHosts) Recall(ctx context.Context, q tally.Question) (query.Recalled, error) {
	got, err := h.simulation.Recall(ctx, q)
	if q.By == flow.ByCall {
		delete(got.Answered, h.late)
		if q.Now.Sub(q.Since) >= time.Hour {
			h.hourQueries++
		}
	}

	return got, err
}

func TestExcuseNeedsCompleteResponses(t *testing.T) {
	for name, test := range map[string]struct {
		to, late             string
		lateFrom, maxQueries int
		want                 string
	}{
		"its host is late":         {"db", "vm-db", 0, 60, "latency/db"},
		"its host is briefly late": {"db", "vm-db", 40, 1, ""},
		"another host is late":     {"db", "vm-ads", 0, 1, ""},
		"TCP":                      {"cache", "vm-cache", 0, 0, ""},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				hosts := &lateHosts{simulation: newSimulation(t)}
				hosts.hosts = hosts

				fast := func(s *simulation) { s.call("worker", test.to) }
				poll := func(s *simulation) {
					call, now := flow.Call{Source: id("worker"), Destination: id(test.to), Method: "GET", Path: "/poll"}, time.Now().Unix()
					for _, side := range []tally.Side{tally.Sent, tally.Received} {
						s.rows[now].Add(&tally.Key{Call: call, Side: side, Time: now}, new(outcome(test.to, 2*time.Second, false)))
					}
					s.count("worker", test.to, 0, outcome(test.to, 2*time.Second, false), tally.Attempt)
				}

				events := script{}
				for second := range 60 {
					events[-second], events[second+1] = fast, both(fast, poll)
				}
				events[test.lateFrom] = both(events[test.lateFrom], func(*simulation) { hosts.late = test.late })

				servers := hosts.cluster()
				servers.stable = true
				if got := servers.recorded(events, -60, 60); got != test.want || hosts.hourQueries > test.maxQueries {
					t.Errorf("got the incidents %q after %d queries, want %q after at most %d", got, hosts.hourQueries, test.want, test.maxQueries)
				}
			})
		})
	}
}

// An endpoint starts to respond only after 90 seconds. That lasts long enough for both evaluations.
func TestPollTimeouts(t *testing.T) {
	for name, test := range map[string]struct {
		usualMax time.Duration
		want     string
	}{
		"a long poll":     {4 * time.Second, ""},
		"a fast endpoint": {400 * time.Millisecond, "latency/db"},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				respond := func(took time.Duration) func(*simulation) {
					return func(s *simulation) {
						for range 4 {
							s.count("worker", "db", 0, outcome("db", took, false), tally.Sent, tally.Attempt, tally.Received)
						}
					}
				}

				events := script{}
				for second := range 120 {
					events[-second] = respond(test.usualMax * time.Duration(second%8+1) / 8)
					events[second+1] = respond(90 * time.Second)
				}

				if got := newSimulation(t).cluster().recorded(events, -119, 120); got != test.want {
					t.Errorf("got the incidents %q, want %q", got, test.want)
				}
			})
		})
	}
}

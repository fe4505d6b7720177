package alert_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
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

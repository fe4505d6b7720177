package sim_test

import (
	"errors"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/sim"
)

// TestExpectedFailures lists the rules that meshd doesn't follow yet. Each scenario returns how its rule was broken, and fails the test in
// the usual way if its setup goes wrong. A scenario that returns nil fails too, so that a fix has to update this list.
func TestExpectedFailures(t *testing.T) {
	t.Parallel()

	for rule, scenario := range map[string]func(*world) error{
		"an unrelated write causes no new plan": unrelatedWrite,
	} {
		t.Run(rule, func(t *testing.T) {
			t.Parallel()

			sim.Run(t, func(t *testing.T, mesh *sim.Mesh) {
				err := scenario(newWorld(t, mesh, 0, len(mainServices)))
				if err == nil {
					t.Fatal("this rule holds now: turn its scenario into a regular test")
				}

				t.Logf("expected failure: %v", err)
			})
		})
	}
}

// settleTime is longer than a node's lease, and than a reconnection after a short outage.
const settleTime = 30 * time.Second

func unrelatedWrite(w *world) error {
	time.Sleep(settleTime)

	proxy := w.hostOf("db").Proxy
	before := proxy.Plan()

	w.deny(webToAPI)
	time.Sleep(10 * time.Second)

	if proxy.Plan() != before {
		return errors.New("the proxy received a new plan")
	}

	return nil
}

package sim_test

import (
	"errors"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/check"
	"github.com/meshd/meshd/tests/sim"
)

// TestExpectedFailures lists the rules that meshd doesn't follow yet. Each scenario returns how its rule was broken, and fails the test in
// the usual way if its setup goes wrong. A scenario that returns nil fails too, so that a fix has to update this list.
func TestExpectedFailures(t *testing.T) {
	t.Parallel()

	for rule, scenario := range map[string]func(*world) error{
		"calls work when hosts boot before the servers":   orderlySiteShutdown,
		"applying a pruned node again readmits its host":  undoPrune,
		"a restore keeps a host that the snapshot admits": restoreAfterScaleOut,
		"an unrelated write causes no new plan":           unrelatedWrite,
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

func orderlySiteShutdown(w *world) error {
	web, api := w.hostOf("web"), w.hostOf("api")
	api.Shutdown()
	web.Shutdown()
	w.StopServers()

	api.Start()
	web.Start()

	return sim.Await(settleTime, func() error { return web.Call(webToAPI, api.Host) })
}

// pruneFleet prunes the nodes of all hosts, and returns their resources.
func pruneFleet(w *world) []client.Resource {
	var nodes []client.Resource

	for _, n := range w.nodes[:len(mainServices)] {
		nodes = append(nodes, resource(client.KindNode, n.spec()))
		n.host.registered = false
	}

	w.applySet(nodes...)
	w.applySet()
	time.Sleep(time.Second)

	return nodes
}

func undoPrune(w *world) error {
	w.applySet(pruneFleet(w)...)
	return sim.Await(settleTime, w.checkServers)
}

func restoreAfterScaleOut(w *world) error {
	request := client.JoinTokenRequest{NamePrefix: "vm-", Services: mainServices, MaxUses: 10, TTL: catalog.Duration(time.Hour)}
	token := send(w, (*client.Client).JoinToken, request).Token
	w.saveSnapshot()

	added := w.nodes[len(mainServices)]
	added.host = w.boot(added, token)
	w.converge()

	w.restore(len(w.snapshots) - 1)

	return sim.Await(settleTime, w.checkPlans)
}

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

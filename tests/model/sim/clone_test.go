package sim_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/diagnosis"
	"github.com/meshd/meshd/tests/model/sim"
	"github.com/meshd/meshd/tests/testutil/check"
)

// A clone must get no traffic while the original is running, not even briefly, whichever server it connects to.
func TestCloneIsRejectedByEveryServer(t *testing.T) {
	t.Parallel()

	simulate(t, func(t *testing.T, mesh *sim.Mesh) {
		w := newWorld(t, mesh, 0, len(mainServices))
		web, api := w.hostOf("web"), w.hostOf("api")

		api.PowerOff()
		clone := api.Clone()
		clone.StartApp(appPorts["api"])
		w.converge()

		for _, server := range w.Servers {
			w.Network.Heal()

			for _, other := range w.Servers {
				if other != server {
					w.Network.Partition(clone.Net, other.Net)
				}
			}

			clone.Start()

			for end := time.Now().Add(15 * time.Second); time.Now().Before(end); time.Sleep(5 * time.Millisecond) {
				endpoints := web.Proxy.Plan().Endpoints(webToAPI)
				if len(endpoints) != 1 || endpoints[0].Address != api.MeshAddress() {
					t.Fatalf("while the clone connects to %s, the caller uses %+v", server, endpoints)
				}
			}

			clone.PowerOff()
		}

		check.NoError(t, web.Call(webToAPI, api.Host))
	})
}

// A machine was moved, and its stale original was started again by mistake. The healthy machine must keep
// its calls when it loses the servers, until an operator follows the alert's remedy.
func TestPartitionedHostKeepsItsNode(t *testing.T) {
	t.Parallel()

	simulate(t, func(t *testing.T, mesh *sim.Mesh) {
		w := newWorld(t, mesh, 0, len(mainServices))
		web, stale := w.hostOf("web"), w.hostOf("api").Host

		stale.Shutdown()
		healthy := stale.Clone()
		for _, machine := range []*sim.Host{healthy, stale} {
			machine.StartApp(appPorts["api"])
			machine.Start()
			time.Sleep(rejectionLimit)
		}

		for _, server := range w.Servers {
			w.Network.Partition(healthy.Net, server.Net)
		}
		for range 120 {
			time.Sleep(time.Second)
			w.requireSuspended(stale)
			check.NoError(t, web.Call(webToAPI, healthy))
		}

		alerts := check.Must(w.Servers[0].API.Alerts(w.Context())).Alerts
		namesBoth := slices.ContainsFunc(alerts, func(alert client.Alert) bool {
			return alert.Code == diagnosis.CodeHostRejected &&
				strings.Contains(alert.Summary, stale.Net.IP()) &&
				strings.Contains(alert.Cause, healthy.Net.IP())
		})
		if !namesBoth {
			t.Errorf("no alert names both machines: %+v", alerts)
		}

		healthy.PowerOff()
		stale.WriteJoinToken(w.joinToken(w.nodes[1], true))
		check.NoError(t, sim.Await(rejectionLimit, func() error { return web.Call(webToAPI, stale) }))
		w.requireRejectionAlert(stale, false)
	})
}

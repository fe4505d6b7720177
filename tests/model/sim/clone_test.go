package sim_test

import (
	"testing"
	"time"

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

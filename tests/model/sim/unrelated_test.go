package sim_test

import (
	"testing"
	"time"

	"github.com/meshd/meshd/tests/model/sim"
)

// settleTime is longer than a node's lease, and than a reconnection after a short outage.
const settleTime = 30 * time.Second

func TestUnrelatedWriteCausesNoNewPlan(t *testing.T) {
	t.Parallel()

	simulate(t, func(t *testing.T, mesh *sim.Mesh) {
		w := newWorld(t, mesh, 0, len(mainServices))
		time.Sleep(settleTime)

		proxy := w.hostOf("db").Proxy
		before := proxy.Changes.Load()

		position := w.deny(webToAPI)
		time.Sleep(10 * time.Second)

		if proxy.Changes.Load() != before {
			t.Error("the proxy received a new plan")
		}

		if got := proxy.Plan().Position; got.Revision < position.Revision {
			t.Errorf("the proxy is at %v, want at least %v", got, position)
		}
	})
}

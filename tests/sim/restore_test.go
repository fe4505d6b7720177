package sim_test

import (
	"testing"
	"time"

	"github.com/meshd/meshd/tests/sim"
)

func TestRestoreKeepsReplacedHostOut(t *testing.T) {
	t.Parallel()

	sim.Run(t, func(t *testing.T, mesh *sim.Mesh) {
		w := newWorld(t, mesh, 0, len(mainServices))
		n := w.nodes[0]

		w.join(n)
		w.deleteNode(n)

		// The replaced host's monitor fails the test if it receives a plan. The second restore starts from a node without a host.
		for range 2 {
			w.restore(0)
			time.Sleep(settleTime)
		}

		w.join(n)
		w.converge()
	})
}

package sim_test

import (
	"flag"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/model/sim"
)

var (
	firstSeed = flag.Uint64("seed", 1, "the first seed")
	seedCount = flag.Uint64("seeds", 3, "how many consecutive seeds to run")
	rounds    = flag.Int("rounds", 1, "how many times each seed breaks and repairs the mesh")
)

const stepsPerRound = 8

// TestSeeds runs random failures and operations. Safety is checked throughout, and convergence after each round.
func TestSeeds(t *testing.T) {
	t.Parallel()

	for seed := *firstSeed; seed < *firstSeed+*seedCount; seed++ {
		t.Run(strconv.FormatUint(seed, 10), func(t *testing.T) {
			t.Parallel()

			simulate(t, func(t *testing.T, mesh *sim.Mesh) {
				mesh.Logf("go test ./tests/model/sim -run TestSeeds -seed %d -seeds 1 -rounds %d", seed, *rounds)

				w := newWorld(t, mesh, seed, fleetSize-1)
				for range *rounds {
					w.runRound()
				}

				w.requireAlertsToClear()
			})
		})
	}
}

func (w *world) runRound() {
	// The pauses fall on both sides of a round trip, an election, and a node's lease.
	pauses := []time.Duration{0, 5 * time.Millisecond, 300 * time.Millisecond, 2 * time.Second, 5 * time.Second, 40 * time.Second}

	for range stepsPerRound {
		w.pickStep()()
		time.Sleep(time.Duration(w.random.Float64() * float64(pick(w, pauses))))

		if w.t.Failed() {
			w.t.FailNow()
		}
	}

	w.converge()
}

// pickStep returns a random step that is possible now.
func (w *world) pickStep() func() {
	// Most membership bugs need several operations on the same node.
	if w.lastNode == nil || w.random.IntN(8) == 0 {
		w.lastNode = pick(w, w.nodes)
	}

	n := w.lastNode
	route := pick(w, routes)

	var steps []func()

	add := func(weight int, step func()) { steps = append(steps, slices.Repeat([]func(){step}, weight)...) }

	add(5, w.failServer)
	add(1, w.failAllServers)
	add(1, w.replaceServerDisk)
	add(1, func() { w.revertServerDisks(route) })
	add(8, w.failHost)
	add(2, w.shutDownSite)
	add(3, w.partitionServer)
	add(3, w.partitionHosts)
	add(2, w.changeLatency)
	add(2, w.switchOverDuringOutage)
	add(2, w.repair)

	add(6, func() { w.allow(route) })
	add(6, func() { w.denyAndWait(route) })
	add(2, func() { w.pruneIntention(route) })
	add(3, w.saveSnapshot)
	add(5, w.restoreAndCleanUp)
	add(2, w.rotateRoot)
	add(1, w.rotateClusterKey)
	add(6, func() { w.join(n) })
	add(2, func() { w.outliveCreator(n, w.pickCreatorState()) })
	add(3, func() { w.joinAndRestore(n, w.joinToken(n, true), w.flipCoin()) })

	if n.host != nil {
		add(2, func() { w.toggleApp(n) })
		add(4, func() { w.toggleDeployment(n) })
		add(5, func() { w.revoke(n) })
		add(2, func() { w.revokeLeaf(n) })
		add(1, func() { w.deleteRunningNode(n) })
		add(1, func() { w.rebootWithClone(n) })
	}

	if n.exists {
		add(2, func() { w.deleteNode(n) })
		add(4, func() { w.pruneNode(n) })
	}

	if n.pruned != nil {
		add(20, func() { w.undoPrune(n, false) })
		add(5, func() { w.undoPrune(n, true) })
	}

	if n.revoked {
		add(10, func() { w.tryRevokedName(n) })
	}

	if n.revoked && n.exists {
		add(8, func() { w.deleteNode(n) }) // as meshctl check advises
	}

	return pick(w, steps)
}

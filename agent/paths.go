package agent

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/reach"
	"github.com/meshd/meshd/internal/observation"
	"github.com/meshd/meshd/proxy/dial"
)

// lastHopTimeout allows for several attempts, although a handshake on the loopback interface is immediate.
const lastHopTimeout = 1500 * time.Millisecond

// testPaths runs this host's probes of a path test. Nothing on the host depends on their results. See agent/internal/stages/DESIGN.md.
func (d *discovery) testPaths(ctx context.Context, test observation.PathTest) observation.PathResults {
	ctx, cancel := context.WithTimeout(ctx, observation.PathTestTimeout)
	defer cancel()

	results := observation.PathResults{}
	lastHops := map[int]observation.LastHopProbe{}

	var mu sync.Mutex
	var running sync.WaitGroup

	for i, probe := range test.Probes[:min(len(test.Probes), observation.MaxProbes)] {
		switch {
		case probe.Node != d.host.cfg.NodeName:
		case probe.LastHop.Dialed.IsValid():
			lastHops[i] = probe.LastHop
		default:
			running.Go(func() {
				result := reach.MeshPort(ctx, d.host.cfg.Machine, probe.MeshPort)

				mu.Lock()
				defer mu.Unlock()

				results[i] = result
			})
		}
	}
	running.Wait()

	if len(lastHops) > 0 {
		planner := d.host.capture.LastHopPlanner(test.Service, test.PreserveDialedAddress)
		d.testLastHops(ctx, planner, lastHops, results)
	}

	return results
}

// testLastHops adds the result of each probe to results.
func (d *discovery) testLastHops(
	ctx context.Context, planner *capture.LastHopPlanner, probes map[int]observation.LastHopProbe, results observation.PathResults,
) {
	h := d.host

	var hops []capture.LastHop
	var indexes []int

	for index, probe := range probes {
		hop, err := planner.Plan(probe)

		switch {
		case h.cfg.Proxy.isEnvoy():
			results[index] = observation.ProbeResult{Reason: "the host runs Envoy"}
		case err != nil:
			results[index] = observation.ProbeResult{Reason: err.Error()}
		default:
			hops = append(hops, hop)
			indexes = append(indexes, index)
		}
	}
	if len(hops) == 0 {
		return
	}

	failures, err := h.capture.TryLastHops(ctx, &dial.Dialer{Log: h.log, Timeout: lastHopTimeout}, hops)

	for i, index := range indexes {
		switch {
		case err != nil:
			results[index] = observation.ProbeResult{Reason: err.Error()}
		case failures[i] != nil:
			connection := fmt.Sprintf("the connection from %s to %s on the loopback interface", hops[i].From, hops[i].To)
			results[index] = reach.Failure(ctx, connection, failures[i])
		default:
			results[index] = observation.ProbeResult{Passed: true}
		}
	}
}

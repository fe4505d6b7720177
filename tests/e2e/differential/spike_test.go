//go:build integration

package differential_test

import (
	"context"
	"fmt"
	"os"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/bench/harness"
	"github.com/meshd/meshd/tests/bench/load"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
)

const (
	// spikeArgument makes the test binary run a spike's client, which needs its own descriptor limit.
	spikeArgument = "spike"

	// minGoodput is the share of its capacity that a proxy must keep during a spike.
	minGoodput       = 0.7
	maxSpikeRecovery = 15 * time.Second
	// maxClientDelay is how late the client may be before it no longer offers the stated load.
	maxClientDelay = 500 * time.Millisecond
)

// TestOverloadSpike requires an overloaded proxy to keep most of its throughput, and to recover.
func TestOverloadSpike(t *testing.T) {
	skipUnlessFull(t)

	// The subtests measure throughput, so they run one at a time.
	for _, to := range []service{httpJobService, tcpWebService} {
		t.Run("overload caller in a spike to "+to.name, func(t *testing.T) { runSpike(t, to, callerBottleneck) })
		t.Run("overload destination in a spike to "+to.name, func(t *testing.T) { runSpike(t, to, destinationBottleneck) })
	}
}

// runSpike throttles a proxy, measures its capacity, and offers it 2.5 times as much.
func runSpike(t *testing.T, to service, bottleneck func(*site) *meshtest.Host) {
	t.Helper()

	const stable = 3 * time.Second

	s, routes := addressKind{configure: useUpstreams}.startSite(t)
	spike := load.Spike{
		Address: fmt.Sprint(routes[to].address, ":", to.port), Timeout: 5 * time.Second, Calibration: 4 * time.Second,
		Before: time.Second, During: 15 * time.Second, After: maxSpikeRecovery + stable, Stable: stable,
	}

	ctx, cancel := context.WithTimeout(t.Context(), check.Timeout)
	defer cancel()

	var result load.SpikeResult
	client := startTimed(func() (err error) {
		result, err = harness.RunJob[load.SpikeResult](s.caller.Machine.Command(ctx, check.Must(os.Executable()), spikeArgument), spike)
		return err
	})
	throttleUntil(t, bottleneck(s).Proxy.Process, client.done)
	check.NoError(t, client.err)

	t.Logf("capacity %.0f/s, goodput %.0f/s (%.2f), recovery %s",
		result.Capacity, result.Goodput, result.Goodput/result.Capacity, result.Recovery)

	if result.Lateness > maxClientDelay {
		t.Fatalf("the client started its calls up to %s late, so the machine is too busy for this test", result.Lateness)
	}
	if want := minGoodput * result.Capacity; result.Goodput < want {
		t.Errorf("%.0f calls per second succeeded during the spike, want at least %.0f", result.Goodput, want)
	}
	check.Target(t, "the recovery", result.Recovery, maxSpikeRecovery)
}

// serveSpike runs the client's side of runSpike.
func serveSpike() error {
	return harness.ServeJob(context.Background(), os.Stdin, os.Stdout, func(spike load.Spike, ctx context.Context) (load.SpikeResult, error) {
		// Without full pools, handshakes would make the capacity seem lower than it is.
		spike.Saturate(ctx, 2*load.CapacityCallers, spike.Calibration/2)
		return spike.Run(ctx)
	})
}

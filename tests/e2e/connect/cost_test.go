//go:build integration

package connect_test

import (
	"slices"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
	"github.com/meshd/meshd/tests/testutil/programs"
)

const costRounds, callsPerRound = 9, 500

// contender is one way to call the service, with its measurements per call.
type contender struct {
	name         string
	client       client
	cpu, latency []time.Duration
}

// TestCost reports what a call to an adopted address costs, next to the latest release. CPU time covers the agents and proxies of both hosts.
func TestCost(t *testing.T) {
	if !check.Full() {
		t.Skip("a benchmark: run make bench-connect")
	}

	r := newRig(t, meshtest.HostConfig{}, meshtest.HostConfig{})
	r.awaitHolding()

	older := r.addCaller("c", meshtest.HostConfig{Proxy: programs.Latest()})
	r.awaitMesh(older)

	for _, port := range []int{tcpPort, httpPort} {
		for _, keepAlive := range []bool{false, true} {
			contenders := []*contender{
				{name: "direct", client: r.as(outsider)},
				{name: "released", client: client{host: older, user: allowedUser}},
				{name: "held", client: r.as(allowedUser)},
			}

			for range costRounds {
				for _, c := range contenders {
					r.measure(c, r.at(port), keepAlive)
				}
			}

			for _, c := range contenders {
				t.Logf("port %d, keep-alive %-5t %-12s CPU %v (%v to %v), latency %v (%v to %v)", port, keepAlive, c.name,
					median(c.cpu), slices.Min(c.cpu), slices.Max(c.cpu), median(c.latency), slices.Min(c.latency), slices.Max(c.latency))
			}
		}
	}
}

// measure makes one round of consecutive calls, on new connections or on one.
func (r *rig) measure(c *contender, address string, keepAlive bool) {
	call := func() string { return c.client.call(address) }

	if keepAlive {
		conn := check.Must(c.client.dial(address))
		defer func() { _ = conn.Close() }()

		call = func() string { return request(conn) }
	}

	var latencies []time.Duration

	before := cpuTime(c.client.host, r.destination)

	for range callsPerRound {
		start := time.Now()
		if got := call(); got != served {
			r.t.Fatalf("%s: %s", c.name, got)
		}

		latencies = append(latencies, time.Since(start))
	}

	spent := cpuTime(c.client.host, r.destination) - before
	c.cpu = append(c.cpu, (spent / callsPerRound).Round(time.Microsecond))
	c.latency = append(c.latency, median(latencies).Round(time.Microsecond))
}

func cpuTime(hosts ...*meshtest.Host) (total time.Duration) {
	for _, host := range hosts {
		for _, process := range []*meshtest.Process{host.Agent, host.Proxy} {
			var spent unix.Timespec

			clock := int32(^process.PID()<<3 | 2) // as clock_getcpuclockid(3) computes it
			check.NoError(host.Machine.T, unix.ClockGettime(clock, &spent))
			total += time.Duration(spent.Nano())
		}
	}

	return total
}

func median(values []time.Duration) time.Duration {
	return slices.Sorted(slices.Values(values))[len(values)/2]
}

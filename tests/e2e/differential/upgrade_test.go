//go:build integration

package differential_test

import (
	"context"
	"fmt"
	"io"
	"math"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
	"github.com/meshd/meshd/tests/testutil/programs"
)

// TestUpgradeUnderLoad upgrades a whole mesh and downgrades it again, under all workloads and with busy multiplexed sessions.
func TestUpgradeUnderLoad(t *testing.T) {
	skipUnlessFull(t)

	release := programs.Latest()
	host := meshtest.HostConfig{Agent: release, Proxy: release}
	old := siteConfig{server: release, caller: host, destination: host}
	orders := []fault{
		{name: "caller first", site: old, duration: 3 * time.Second, inject: upgradeAndDowngrade(callerHost, destinationHost)},
		{name: "destination first", site: old, duration: 3 * time.Second, inject: upgradeAndDowngrade(destinationHost, callerHost)},
	}

	// A draining proxy closes idle HTTP connections, as an HTTP server does.
	mustSucceed := func(c cell) bool {
		isHTTP := c.service == http1Service.name || c.service == autoService.name
		return !isHTTP || c.workload != "unused connection"
	}

	forEachFault(t, orders, len(orders), func(t *testing.T, f fault) {
		t.Helper()

		f.runsLate = true // requests queue behind the uploads on both routes
		requireSuccess(t, "only the mesh failed", runTrial(t, f).mesh.outcomes(), mustSucceed)
	})
}

func upgradeAndDowngrade(first, second func(*trial) *meshtest.Host) injector {
	return func(tr *trial) func() {
		finishUploads := tr.startBackloggedUploads(tr.openMultiplexedSessions(tcpMuxService))

		server := tr.Servers[0].Process
		tr.switchRelease(meshtest.Checkout(), server, first(tr).Agent, second(tr).Agent, first(tr).Proxy, second(tr).Proxy)
		finishUploads()

		finishUploads = tr.startBackloggedUploads(tr.openMultiplexedSessions(tcpMuxService))
		tr.switchRelease(programs.Latest(), first(tr).Proxy, second(tr).Proxy, first(tr).Agent, second(tr).Agent, server)
		return finishUploads
	}
}

// switchRelease upgrades or downgrades processes in order, and completes a round of calls after each proxy.
func (tr *trial) switchRelease(release programs.Release, processes ...*meshtest.Process) {
	for step, process := range processes {
		process.Upgrade(release)
		tr.AwaitCluster()

		// A confirmed change proves that the proxies get their configuration through the new process.
		marker := fmt.Sprintf("step-%d%.7s", step, release.Commit)
		tr.MeshctlWait("intention", "allow", marker, tcpService.name)

		if process == tr.caller.Proxy || process == tr.destination.Proxy {
			tr.startCalls(during)
			tr.await(during)
		}
	}
}

// openSessions opens a pool of TCP sessions through the mesh, and counts the links that this adds.
func (s *site) openSessions(to service) (pool []*client, links int) {
	ctx, cancel := context.WithTimeout(s.t.Context(), 2*check.Timeout)
	s.t.Cleanup(cancel)

	links = s.countNewLinks(func() {
		for range poolSize {
			c := s.meshRoute(to).client(ctx, to)
			check.NoError(s.t, c.connectInAdvance())
			pool = append(pool, c)
		}
	})
	return pool, links
}

func (s *site) openMultiplexedSessions(to service) []*client {
	pool, links := s.openSessions(to)
	s.requireMultiplexed(to, len(pool), links)
	return pool
}

// startBackloggedUploads slows down the caller's network, and uploads on each session until finish is called, which verifies the data.
func (s *site) startBackloggedUploads(pool []*client) (finish func()) {
	s.caller.Run("tc", "qdisc", "add", "dev", "eth0", "root", "tbf", "rate", "40mbit", "burst", "128kb", "latency", "1s")

	ctx, stop := context.WithCancel(s.t.Context())
	var uploads errgroup.Group
	for _, c := range pool {
		uploads.Go(func() error {
			body := &endlessUpload{data: payload(math.MaxInt), stop: ctx.Done()}
			got, err := c.call(ctx, "digest", body)
			if err != nil {
				return err
			}
			if ctx.Err() == nil {
				return fmt.Errorf("an upload ended early, with %q", got)
			}
			return expect(got, digest(payload(int(body.size.Load()))))
		})
	}

	return func() {
		stop()
		s.caller.Run("tc", "qdisc", "change", "dev", "eth0", "root", "tbf", "rate", "10gbit", "burst", "1mb", "latency", "1s")
		check.NoError(s.t, uploads.Wait())
		s.caller.Run("tc", "qdisc", "del", "dev", "eth0", "root") // this drops any queued packets, so it comes last
	}
}

// endlessUpload reads data until stop is closed, and counts the bytes.
type endlessUpload struct {
	data io.Reader
	stop <-chan struct{}
	size atomic.Int64
}

func (u *endlessUpload) Read(p []byte) (int, error) {
	if isClosed(u.stop) {
		return 0, io.EOF
	}

	n, err := u.data.Read(p)
	u.size.Add(int64(n))
	return n, err
}

//go:build integration

package differential_test

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	mathrand "math/rand/v2"
	"net/http"
	"slices"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/meshd/meshd/tests/testutil/check"
)

// pooledServices must keep the connections of a client's pool independent of each other, with the default policy.
var pooledServices = []service{tcpService, http1Service}

// TestSmallCallsNextToBulk requires that small calls don't wait for the transfers on other connections of their pool.
func TestSmallCallsNextToBulk(t *testing.T) {
	skipUnlessFull(t)

	// The subtests measure milliseconds, so they run one at a time.
	for _, to := range pooledServices {
		t.Run(to.name, func(t *testing.T) { compareSmallCalls(startSite(t, siteConfig{}), to) })
		t.Run(to.name+oldKernelSuffix, func(t *testing.T) { compareSmallCalls(startSite(t, siteConfig{oldKernel: true}), to) })
	}
}

func compareSmallCalls(s *site, to service) {
	const (
		connections = 30
		rounds      = 3
		slack       = 20 * time.Millisecond
		maxDirect   = 50 * time.Millisecond
	)

	directPool, meshPool := s.openWarmPools(to, connections)
	s.destination.Run("tc", "qdisc", "add", "dev", "eth0", "root", "tbf", "rate", "200mbit", "burst", "128kb", "latency", "2ms")

	var direct, mesh []time.Duration
	for round := range rounds {
		meshRound, directRound := meshPool.pingNextToBulk(), directPool.pingNextToBulk()
		s.t.Logf("round %d: %s through the mesh, %s directly", round+1, median(meshRound), median(directRound))
		mesh = append(mesh, meshRound...)
		direct = append(direct, directRound...)
	}

	if median(direct) > maxDirect {
		s.t.Fatalf("the median direct call took %s, so the machine is too busy for this test", median(direct))
	}
	if limit := timeLimit(median(direct), slack); median(mesh) > limit {
		s.t.Errorf("the median small call took %s through the mesh, want at most %s", median(mesh), limit)
	}
}

// pingNextToBulk downloads on a third of the connections, and returns the median time of a small call on each of the others.
func (p *connPool) pingNextToBulk() []time.Duration {
	end := time.Now().Add(3 * time.Second)
	medians := make([]time.Duration, len(p.conns)*2/3)
	large := fetchCommand(2 << 20)

	var clients errgroup.Group
	for _, run := range p.conns[len(medians):] {
		clients.Go(func() (err error) {
			for err == nil && time.Now().Before(end) {
				err = run(large)
			}
			return err
		})
	}

	for i, run := range p.conns[:len(medians)] {
		clients.Go(func() error {
			var times []time.Duration
			for len(times) == 0 || time.Now().Before(end) {
				<-time.After(50*time.Millisecond + mathrand.N(100*time.Millisecond)) // the client's think time

				start := time.Now()
				if err := run(pingCommand); err != nil {
					return err
				}
				times = append(times, time.Since(start))
			}

			medians[i] = median(times)
			return nil
		})
	}

	check.NoError(p.site.t, clients.Wait())
	return medians
}

const (
	idleConns = 35
	busyConns = 5
)

// lossFunc prepares a pool for an outage. It returns a function that makes the busy connections lose packets, and returns their calls.
type lossFunc func(*connPool) (duringOutage func() []*timedCall)

// TestIdleConnectionsAfterOutage requires that only the connections that lost a packet wait for TCP's next retransmission.
func TestIdleConnectionsAfterOutage(t *testing.T) {
	skipUnlessFull(t)

	onBothKernels(t, "requests lost", func(s *site) { compareIdleConns(s, loseRequests) })
	onBothKernels(t, "responses lost", func(s *site) { compareIdleConns(s, loseResponses) })
}

func loseRequests(p *connPool) func() []*timedCall {
	return func() []*timedCall { return startPings(p.conns[idleConns:]) }
}

// loseResponses delivers the busy connections' requests while all others are in use too, so that they don't get the few dedicated links.
func loseResponses(p *connPool) func() []*timedCall {
	respondToIdle := p.holdRequests(p.conns[:idleConns])
	respondToBusy := p.holdRequests(p.conns[idleConns:])
	p.await(respondToIdle())
	return respondToBusy
}

func compareIdleConns(s *site, lose lossFunc) {
	const limit = 2 * time.Second

	var pools []*connPool
	for _, to := range pooledServices {
		direct, mesh := s.openWarmPools(to, idleConns+busyConns)
		pools = append(pools, direct, mesh)
	}

	// There are two outages, because one may end just before a retransmission.
	for _, outage := range []time.Duration{8 * time.Second, 5 * time.Second} {
		var losses []func() []*timedCall
		for _, p := range pools {
			losses = append(losses, lose(p))
		}

		var busy, idle [][]*timedCall
		heal := s.dropPackets()
		for _, duringOutage := range losses {
			busy = append(busy, duringOutage())
		}
		<-time.After(outage)
		heal()

		for _, p := range pools {
			idle = append(idle, startPings(p.conns[:idleConns]))
		}

		for i, p := range pools {
			times := p.await(idle[i])
			s.t.Logf("%s, after %s: the slowest idle connection took %s", p.name, outage, slices.Max(times))
			if slow := countAbove(times, limit); slow > 0 {
				s.t.Errorf("%s, after %s: %d of %d idle connections took more than %s", p.name, outage, slow, idleConns, limit)
			}

			if slices.Min(p.await(busy[i])) < outage {
				s.t.Errorf("%s: a busy connection didn't wait for the outage to end", p.name)
			}
		}
	}
}

// dropPackets starts an outage between the caller and the destination.
func (s *site) dropPackets() (heal func()) {
	requests := s.Filter(s.caller, s.destination, dropAll)
	responses := s.Filter(s.destination, s.caller, dropAll)

	return func() {
		requests.Remove()
		responses.Remove()
	}
}

// command is an operation without input, and its expected output.
type command struct {
	operation string
	output    string
}

func fetchCommand(size int) command {
	return command{operation: fmt.Sprint("send/", size), output: string(check.Must(io.ReadAll(payload(size))))}
}

var pingCommand = fetchCommand(7)

func (c command) readOutput(output io.Reader) error {
	got := make([]byte, len(c.output))
	if _, err := io.ReadFull(output, got); err != nil {
		return err
	}
	if string(got) != c.output {
		return fmt.Errorf("the output of %s is corrupted", c.operation)
	}
	return nil
}

// pooledConn runs one command at a time on a persistent connection.
type pooledConn func(command) error

func (c *client) openPooledConn(ctx context.Context) (pooledConn, error) {
	if c.service.wire != wireTCP {
		return func(cmd command) error {
			body, err := c.start(ctx, cmd.operation, http.NoBody)
			if err != nil {
				return err
			}
			defer body.Close() //nolint:errcheck // only read

			if err := cmd.readOutput(body); err != nil {
				return err
			}
			return expect(digest(body), digest(http.NoBody))
		}, nil
	}

	conn, err := c.dial()
	if err != nil {
		return nil, err
	}
	if _, err := io.WriteString(conn, "commands\n"); err != nil {
		return nil, err
	}

	run := func(cmd command) error {
		if _, err := fmt.Fprintln(conn, cmd.operation); err != nil {
			return err
		}
		return cmd.readOutput(conn)
	}
	return run, run(pingCommand)
}

// connPool is a client's pool of connections to one service, over one route.
type connPool struct {
	site  *site
	name  string
	conns []pooledConn
}

// openWarmPools opens a pool on each route. For HTTP/1.1, it proves that the mesh has multiplexed the requests.
func (s *site) openWarmPools(to service, size int) (direct, mesh *connPool) {
	direct = s.openWarmPool(to.name+" directly", s.directRoute(to), to, size)
	links := s.countNewLinks(func() { mesh = s.openWarmPool(to.name+" through the mesh", s.meshRoute(to), to, size) })
	if to.wire == wireHTTP1 {
		s.requireMultiplexed(to, size, links)
	}
	return direct, mesh
}

// openWarmPool returns an idle pool whose connections have all been in use at the same time.
func (s *site) openWarmPool(name string, via route, to service, size int) *connPool {
	ctx, cancel := context.WithTimeout(s.t.Context(), check.Timeout)
	s.t.Cleanup(cancel)

	p := &connPool{site: s, name: name}
	for range size {
		conn, err := via.client(ctx, to).openPooledConn(ctx)
		check.NoError(s.t, err)
		p.conns = append(p.conns, conn)
	}

	respond := p.holdRequests(p.conns)
	p.await(respond())
	return p
}

// holdRequests delivers a request on each connection. The application responds when the returned function is called.
func (p *connPool) holdRequests(conns []pooledConn) (respond func() []*timedCall) {
	var ids []string
	var calls []*timedCall
	for _, run := range conns {
		id := rand.Text()
		ids = append(ids, id)
		calls = append(calls, startTimed(func() error { return run(command{operation: "poll/" + id, output: greeting}) }))
		p.site.control("wake/" + id)
	}

	return func() []*timedCall {
		for _, id := range ids {
			p.site.control("wake/" + id)
		}
		return calls
	}
}

// await requires calls to succeed, and returns their times.
func (p *connPool) await(calls []*timedCall) []time.Duration {
	p.site.t.Helper()

	times, errs := awaitCalls(calls)
	if len(errs) > 0 {
		p.site.t.Errorf("%s: %d of %d calls failed: %v", p.name, len(errs), len(calls), errors.Join(errs...))
	}
	return times
}

func startPings(conns []pooledConn) (calls []*timedCall) {
	for _, run := range conns {
		calls = append(calls, startTimed(func() error { return run(pingCommand) }))
	}
	return calls
}

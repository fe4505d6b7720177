//go:build integration

package differential_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/meshd/meshd/tests/testutil/check"
)

const (
	// flowMbits is the cap per flow. It is far below a cloud's, so that the network is the bottleneck rather than the CPU.
	flowMbits    = 16
	transferSize = 4 << 20
	// The host's bandwidth is a multiple of flowMbits. A typical cloud machine has 25 Gbit/s, and 5 Gbit/s per flow.
	cloudHostFlows     = 5
	unlimitedHostFlows = 100
	// bulkTolerance is how many times as long as direct connections the mesh may take.
	bulkTolerance = 1.35
)

// bulkCase is a pool of idle connections that all start a transfer at once.
type bulkCase struct {
	connections int
	hostFlows   int
	upload      bool
}

type bulkResult struct {
	elapsed time.Duration // until the last transfer finished
	flows   int
}

func (r bulkResult) String() string {
	return fmt.Sprintf("%.2f s on %d flows", r.elapsed.Seconds(), r.flows)
}

func (r bulkResult) keepsUpWith(direct bulkResult) bool {
	return r.elapsed.Seconds() <= direct.elapsed.Seconds()*bulkTolerance
}

// TestPoolTurnsToBulk measures the worst case for multiplexing.
func TestPoolTurnsToBulk(t *testing.T) {
	if !check.Full() {
		t.Skip("this measurement needs an idle machine; run make bench-pool")
	}

	for _, hostFlows := range []int{cloudHostFlows, unlimitedHostFlows} {
		for _, connections := range []int{4, 16} {
			name := fmt.Sprintf("host %dx pool %d", hostFlows, connections)
			t.Run(name+" download", bulkCase{connections: connections, hostFlows: hostFlows}.compare)
			t.Run(name+" upload", bulkCase{connections: connections, hostFlows: hostFlows, upload: true}.compare)
		}
	}
}

// compare starts its own site, because a proxy remembers that it has seen bulk.
func (c bulkCase) compare(t *testing.T) {
	t.Helper()

	s := startSite(t, siteConfig{})
	direct := c.measure(s, s.directRoute(tcpService), tcpService)
	byDefault := c.measure(s, s.upstreams(), tcpService)
	multiplexed := c.measure(s, s.upstreams(), tcpMuxService)
	reconnected := c.measure(s, s.upstreams(), tcpMuxService)

	t.Logf("direct: %s; default: %s; multiplex = true: %s, and after reconnecting: %s", direct, byDefault, multiplexed, reconnected)

	if !byDefault.keepsUpWith(direct) {
		t.Error("the default is too slow")
	}
	if !reconnected.keepsUpWith(direct) {
		t.Error("new sessions are too slow, although bulk should have paused multiplexing")
	}
}

func (c bulkCase) measure(s *site, via route, to service) bulkResult {
	ctx, cancel := context.WithTimeout(s.t.Context(), check.Timeout)
	defer cancel()

	pool := make([]*client, c.connections)
	for i := range pool {
		pool[i] = via.client(ctx, to)
		check.NoError(s.t, pool[i].connectInAdvance())
	}

	ports := s.callerPorts("dst " + s.destination.Machine.Address)
	sender, portField, transfer := s.destination, "dport", download(transferSize)
	if c.upload {
		sender, portField, transfer = s.caller, "sport", upload(transferSize)
	}

	sender.Run("tc", "-batch", sender.Machine.Write(c.shapingCommands(portField, ports), 0o600, "caps.tc"))
	defer sender.Run("tc", "qdisc", "del", "dev", "eth0", "root")

	start := time.Now()
	var transfers errgroup.Group
	for _, member := range pool {
		transfers.Go(func() error { return transfer(ctx, member) })
	}
	check.NoError(s.t, transfers.Wait())
	elapsed := time.Since(start)

	flows, bytes := shapedTraffic(sender.Run("tc", "-s", "class", "show", "dev", "eth0"))
	if bytes < c.connections*transferSize {
		s.t.Fatalf("only %d bytes went through the caps", bytes)
	}
	return bulkResult{elapsed: elapsed, flows: flows}
}

var flowStatistics = regexp.MustCompile(`parent 1:1 .*\n Sent (\d+) bytes`)

// shapedTraffic returns the number of flows that carried a transfer according to tc's statistics, and the total size of all flows.
func shapedTraffic(statistics string) (flows, bytes int) {
	for _, match := range flowStatistics.FindAllStringSubmatch(statistics, -1) {
		sent := check.Must(strconv.Atoi(match[1]))
		bytes += sent
		if sent >= transferSize/4 {
			flows++
		}
	}
	return flows, bytes
}

// shapingCommands returns tc commands that cap the flow of each of the caller's ports, and their sum.
func (c bulkCase) shapingCommands(portField string, ports []uint16) string {
	var commands strings.Builder
	commands.WriteString("qdisc add dev eth0 root handle 1: htb\n")
	fmt.Fprintf(&commands, "class add dev eth0 parent 1: classid 1:1 htb rate %dmbit burst 64k cburst 64k quantum 1514\n", c.hostFlows*flowMbits)

	for _, port := range ports {
		fmt.Fprintf(&commands, "class add dev eth0 parent 1:1 classid 1:%x htb rate 8kbit ceil %dmbit cburst 16k quantum 65536\n", port, flowMbits)
		fmt.Fprintf(&commands, "filter add dev eth0 parent 1: protocol ip prio 1 u32 match ip %s %d 0xffff flowid 1:%x\n", portField, port, port)
	}
	return commands.String()
}

// connectInAdvance opens the TCP connection for the client's next call, all the way to the application.
func (c *client) connectInAdvance() error {
	conn, err := c.dial()
	if err != nil {
		return err
	}
	c.dial = func() (net.Conn, error) { return conn, nil }

	if _, err := io.WriteString(conn, pingLine); err != nil {
		return err
	}
	return expectNext(conn, greeting)
}

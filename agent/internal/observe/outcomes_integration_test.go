//go:build integration && linux

package observe_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"slices"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/internal/observe"
	"github.com/meshd/meshd/agent/netns"
	"github.com/meshd/meshd/internal/observation"
	"github.com/meshd/meshd/tests/testutil/check"
)

// try connects, and closes the connection after passing it to use. A failure to connect is not an error.
func (r *rig) try(where, source, address string, use func(*net.TCPConn)) {
	dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(source)}, Timeout: 250 * time.Millisecond}

	conn, err := netns.In(network(where), func() (net.Conn, error) { return dialer.Dial("tcp", address) })
	if tcp, ok := conn.(*net.TCPConn); err == nil && ok {
		use(tcp)
		_ = tcp.Close()
	}
}

func sendNothing(*net.TCPConn)       {}
func sendRequest(conn *net.TCPConn)  { _, _ = conn.Write([]byte{1}) }
func abort(conn *net.TCPConn)        { _ = conn.SetLinger(0) }
func readGreeting(conn *net.TCPConn) { _, _ = io.ReadFull(conn, make([]byte, len("hello\n"))) }

// expectOutcomes waits for the outcomes of all calls, by inbound source or outbound destination. It calls each before every report.
func (r *rig) expectOutcomes(want map[string]observation.Outcome, each func()) {
	r.t.Helper()

	ctx, cancel := context.WithTimeout(r.t.Context(), check.Timeout)
	defer cancel()

	for {
		each()
		report := r.observer.Report(ctx)

		got := map[string]observation.Outcome{}
		for _, in := range report.Inbound {
			got[in.Source.String()] = in.Outcome
		}
		for _, out := range report.Outbound {
			got[out.Destination.String()] = out.Outcome
		}

		diff := cmp.Diff(want, got)
		if diff == "" {
			return
		}

		if ctx.Err() != nil || report.Error != "" {
			r.t.Fatalf("error %q, outcomes (-want +got):\n%s", report.Error, diff)
		}
	}
}

func TestSeparatesCallersFromFailuresAndScans(t *testing.T) {
	const silent, greeter = "10.9.0.1:5000", "10.9.0.1:5001"

	r := newRig(t)
	r.serveGreeting("", ":5001", "hello\n")
	r.serve("far", ":6001")

	// The client's firewall turns a connection into a SYN scan, which either resets it or never responds.
	r.shell(`for n in $(seq 10 21); do echo "addr add 10.9.0.$n/24 dev eth0"; done | ip -n far -batch -
nft 'table inet fw { chain c { type filter hook input priority 0; ip saddr 10.9.0.10 meta l4proto tcp drop; ip saddr 10.9.0.11 reject with tcp reset; }; }'
ip netns exec far nft 'table inet fw { chain c { type filter hook input priority 0;
  ip daddr 10.9.0.12 reject with tcp reset; ip daddr 10.9.0.13 meta l4proto tcp drop; tcp dport 6001 drop; }; }'`)
	r.start(true, observe.Inputs{})

	want := map[string]observation.Outcome{}
	for _, client := range []struct {
		source, address string
		use             func(*net.TCPConn)
		want            observation.Outcome
	}{
		{"10.9.0.10", silent, sendRequest, observation.Failed},
		{"10.9.0.11", silent, sendRequest, observation.Failed},
		{"10.9.0.12", silent, sendRequest, observation.Probed},
		{"10.9.0.13", silent, sendRequest, observation.Probed},
		{"10.9.0.14", silent, sendNothing, observation.Probed},
		{"10.9.0.15", silent, abort, observation.Probed},
		{"10.9.0.16", greeter, func(conn *net.TCPConn) { _, _ = conn.Read(make([]byte, 1)) }, observation.Connected},
		{"10.9.0.17", silent, sendRequest, observation.Connected},
		{"fd09::2", "[fd09::1]:5001", readGreeting, observation.Connected},
		{"10.9.0.18", greeter, func(conn *net.TCPConn) { _ = conn.CloseWrite(); _, _ = io.Copy(io.Discard, conn) }, observation.Connected},
		{"10.9.0.19", silent, func(conn *net.TCPConn) { sendRequest(conn); abort(conn) }, observation.Connected},
	} {
		r.try("far", client.source, client.address, client.use)
		want[client.source] = client.want
	}

	r.try("", "", "10.9.0.2:6000", sendRequest)
	r.try("", "", "10.9.0.2:6001", sendRequest)
	want["10.9.0.2:6000"] = observation.Connected
	want["10.9.0.2:6001"] = observation.Failed

	// The health check takes the longest to recognize, so the outcomes above are final by then.
	want["10.9.0.20"] = observation.Scanned
	want["10.9.0.21"] = observation.Connected

	r.expectOutcomes(want, func() {
		for port := 5009; port >= 5000; port-- {
			r.try("far", "10.9.0.20", fmt.Sprintf("10.9.0.1:%d", port), sendNothing)
		}

		r.try("far", "10.9.0.20", greeter, readGreeting)
		r.try("far", "10.9.0.21", silent, abort)
	})

	r.stop()
	r.start(true, observe.Inputs{})
	r.expectOutcomes(want, func() {})
}

func TestConnectionOlderThanCaptureKeepsItsOwner(t *testing.T) {
	r := newRig(t)

	listener := check.Must(netns.In(network("far"), func() (net.Listener, error) { return net.Listen("tcp", ":6001") }))
	t.Cleanup(func() { _ = listener.Close() })

	client := r.dial("", "10.9.0.2:6001")
	server := check.Must(listener.Accept())
	t.Cleanup(func() { _ = server.Close() })

	// Connection tracking starts now, and the first packet that it sees is the server's.
	r.shell(`nft 'table inet t { chain c { type filter hook input priority 0; ct state new accept; }; }'`)
	check.Must(server.Write([]byte{1}))
	check.Must(client.Read(make([]byte, 1)))

	// This one was accepted, although nothing listens on its port anymore.
	closing := check.Must(net.Listen("tcp", ":5001"))
	r.dial("far", "10.9.0.1:5001")
	accepted := check.Must(closing.Accept())
	t.Cleanup(func() { _ = accepted.Close() })
	check.NoError(t, closing.Close())

	r.start(true, observe.Inputs{Capture: []*capture.Rules{{}}})
	r.expect("root > 10.9.0.2:6001: 1, 1 open, captured false")
}

func TestIgnoresResentSYNs(t *testing.T) {
	r := newRig(t)
	r.serve("far", ":6001")
	r.start(true, observe.Inputs{})

	r.shell(`nft 'table inet t { chain c { type filter hook output priority -200; tcp dport 6001 tcp flags syn meta mark set 0x6e000001; }; }'`)
	_ = r.dial("", "10.9.0.2:6001").Close()
	_ = r.dial("", "10.9.0.2:6000").Close()

	r.expect("root > 10.9.0.2:6000: 1, 0 open, captured false")
}

func TestCrawlerLeavesRoomForOtherCalls(t *testing.T) {
	r := newRig(t)
	r.shell(`ip -n far link set lo up; ip -n far route add local 198.18.0.0/15 dev lo; ip route add 198.18.0.0/15 via 10.9.0.2`)
	r.start(true, observe.Inputs{})

	for n := range 2000 {
		r.try("", "", fmt.Sprintf("198.18.%d.%d:6000", n/250, n%250+1), sendRequest)
	}
	r.try("", "", "10.9.0.2:6000", sendRequest)

	report := r.observer.Report(t.Context())

	listed := slices.ContainsFunc(report.Outbound, func(out observation.Outbound) bool { return out.Destination.String() == "10.9.0.2:6000" })
	if !listed || len(report.Outbound) != 513 {
		t.Errorf("got %d calls, and the neighbor is listed: %t", len(report.Outbound), listed)
	}

	if len(report.Summaries) != 1 || report.Summaries[0].Scope != observation.Public || report.Summaries[0].Port != 6000 {
		t.Errorf("got the summaries %+v", report.Summaries)
	}

	// The summaries cover the overflow, so the report is complete.
	if !report.Overflowed || report.Incomplete() {
		t.Errorf("overflowed %t, incomplete %t", report.Overflowed, report.Incomplete())
	}
}

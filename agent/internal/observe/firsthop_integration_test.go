//go:build integration && linux

package observe_test

import (
	"context"
	"fmt"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/internal/observe"
	"github.com/meshd/meshd/proxy/synhold"
	"github.com/meshd/meshd/tests/testutil/check"
)

// expectLost waits until exactly the given destinations have lost connections.
func (r *rig) expectLost(want ...string) {
	r.t.Helper()

	ctx, cancel := context.WithTimeout(r.t.Context(), check.Timeout)
	defer cancel()

	for {
		var got []string
		for _, out := range r.observer.Report(ctx).Outbound {
			if out.Lost.Connections > 0 {
				got = append(got, fmt.Sprintf("%s: %d, blocked %t", out.Destination, out.Lost.Connections, out.Lost.Blocked))
			}
		}

		diff := cmp.Diff(want, got)
		if diff == "" {
			return
		}

		if ctx.Err() != nil {
			r.t.Fatalf("lost connections (-want +got):\n%s", diff)
		}
	}
}

func TestPushedBackSYNIsCapturedAndNotLost(t *testing.T) {
	r := newRig(t)
	r.start(true, observe.Inputs{Capture: []*capture.Rules{{}}, CapturePorts: capture.Config{}.CallerPorts()})
	r.shell(`nft 'table inet t {
  chain capture { type nat hook output priority -110
    tcp dport 6000 meta priority set ` + capture.PushedBack + `; tcp dport 6000-6001 redirect to :15100; }
  chain output { type filter hook output priority -10; tcp dport 15100 drop; }
}'`)

	// Losses are decided in order, so the second connection shows that the first has been.
	for _, address := range []string{"10.9.0.2:6000", "10.9.0.2:6001"} {
		if _, err := net.DialTimeout("tcp", address, 300*time.Millisecond); err == nil {
			t.Fatalf("connected to %s", address)
		}
	}

	r.expectLost("10.9.0.2:6001: 1, blocked true")
	r.expect("root > 10.9.0.2:6000: 1, 0 open, captured true", "root > 10.9.0.2:6001: 1, 0 open, captured true")
}

// Plain listeners and redirects stand in for the proxy and for capture.
func TestFindsBlockedFirstHops(t *testing.T) {
	r := newRig(t)
	r.serve("", ":15100")

	var config net.ListenConfig
	config.SetMultipathTCP(false) // MPTCP sockets lack the option that holds SYNs

	holding, _ := check.Must(config.Listen(t.Context(), "tcp", "127.0.0.1:15101")).(*net.TCPListener)
	t.Cleanup(func() { _ = holding.Close() })
	synhold.SetHolding(holding, true)

	r.start(true, observe.Inputs{Capture: []*capture.Rules{{}}, CapturePorts: capture.Config{}.CallerPorts()})
	r.shell(`nft 'table inet t {
  chain capture { type nat hook output priority -110
    tcp dport 6000 redirect to :15100; tcp dport 6001 redirect to :15101; tcp dport 6002 redirect to :15102; }
  chain output { type filter hook output priority 0; oif lo accept; ip6 daddr ::1 tcp dport 15100 drop; }
  chain input { type filter hook input priority 0
    tcp dport 15101 ip ttl set 1; ip daddr 127.0.0.1 tcp dport 15100 reject with tcp reset; }
}'`)

	held, refused := "10.9.0.2:6001", "10.9.0.2:6002"
	for _, address := range []string{held, refused, "10.9.0.2:6000", "[fd09::2]:6000"} {
		if _, err := net.DialTimeout("tcp", address, 300*time.Millisecond); err == nil {
			t.Fatalf("connected to %s", address)
		}
	}

	r.expectLost("10.9.0.2:6000: 1, blocked true", "[fd09::2]:6000: 1, blocked true")

	problems := fmt.Sprint(r.observer.Problems())
	for chain, rule := range map[string]string{
		"input":  "iif lo accept",
		"output": "ip6 daddr ::1 tcp dport 15100-16123 accept",
	} {
		if !strings.Contains(problems, rule) {
			t.Errorf("no problem names %q: %s", rule, problems)
		}

		r.shell("nft insert rule inet t " + chain + " " + rule)
	}

	r.dial("", "10.9.0.2:6000")
	r.dial("", "[fd09::2]:6000")
	r.expectLost("10.9.0.2:6000: 1, blocked false", "[fd09::2]:6000: 1, blocked false")

	if left := r.observer.Problems(); len(left) > 0 {
		t.Errorf("problems after the repair: %+v", left)
	}
}

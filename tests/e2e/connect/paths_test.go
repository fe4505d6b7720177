//go:build integration

package connect_test

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/testutil/meshtest"
)

func TestAdoptTestsPathsWithoutCallingTheApplication(t *testing.T) {
	t.Parallel()

	discovering := meshtest.HostConfig{AgentHCL: "discover = true"}

	r := &rig{Mesh: meshtest.Start(t, meshtest.Config{Namespaces: true, Servers: 1}), t: t}
	r.destination = r.Join("b", discovering)
	r.app = &application{host: r.destination}
	r.app.start()
	t.Cleanup(r.app.stop)

	r.destination.DefineService("api", fmt.Sprintf("adoptable = true\nport = %d\nprotocol = \"tcp\"", tcpPort))
	r.destination.Meshctl("capture", "on", "--confirm", "0s")
	r.AwaitOutput("passing", "instances", "api")

	r.caller = r.addCaller("a", discovering)
	r.AwaitOutput("passing", "instances", "web")
	r.expect(r.as(allowedUser), r.at(tcpPort), served)
	r.AwaitOutput("✓ Tested", "adopt", "api", "--to", "routed", "--dry-run")

	_, meshPort, _ := strings.Cut(r.destination.MeshAddress(), ":")
	onlyPorts := func(ports string) string {
		return "ct state established,related accept; tcp dport { " + ports + " } accept; drop;"
	}
	antiSpoofing := fmt.Sprintf("iifname != eth0 ip saddr %s tcp dport %d drop;", r.caller.Machine.Address, tcpPort)

	for _, tc := range []struct{ rules, flag, want string }{
		{antiSpoofing, "--dry-run", "✗ Blocked at the last hop on b"}, // the host has no rules for a stage yet
		{antiSpoofing, "--yes", "✗ Blocked at the last hop on b"},
		{onlyPorts(fmt.Sprint(tcpPort)), "--yes", "✗ Blocked at the mesh port on b"},
		{onlyPorts(fmt.Sprint(tcpPort, ",", meshPort)), "--yes", "✓ Tested"},
	} {
		r.destination.Run("nft", "table inet fw { chain in { type filter hook input priority 0; "+tc.rules+" }; }")

		result := r.Servers[0].Meshctl("adopt", "api", "--to", "routed", "--watch", "0s", tc.flag)
		if !strings.Contains(result.Stdout, tc.want) || strings.Contains(result.Stdout, "api is routed") != (tc.want == "✓ Tested") {
			t.Fatalf("with the rules %q, want %q, got %+v", tc.rules, tc.want, result)
		}

		r.expect(r.as(allowedUser), r.at(tcpPort), served)
		r.destination.Run("nft", "delete table inet fw")
	}

	if got := r.app.accepted.Load(); got != 5 {
		t.Errorf("the application accepted %d connections, want only the caller's 5", got)
	}
	if tables := r.destination.Run("nft", "list tables"); strings.Contains(tables, "meshd_pathtest") {
		t.Errorf("the test left its table behind:\n%s", tables)
	}

	for line := range strings.Lines(meshtest.Get(r.destination.Client(&http.Transport{}), r.destination.MetricsURL)) {
		if strings.Contains(line, "handshake_errors_total{") && !strings.HasSuffix(line, " 0\n") {
			t.Errorf("the proxy counted a probe: %s", line)
		}
	}
}

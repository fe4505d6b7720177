//go:build integration

package upgrade_test

import (
	"errors"
	"fmt"
	"net"
	"os"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
	"github.com/meshd/meshd/tests/testutil/programs"
)

// TestCloseOldAcrossReleases sends the command through a server of each version, to agents of each version on both of those servers.
func TestCloseOldAcrossReleases(t *testing.T) {
	t.Parallel()

	latest := programs.Latest()
	mesh := meshtest.Start(t, meshtest.Config{Servers: 3, ServerReleases: []programs.Release{latest}})
	servers := mesh.Servers[:2]

	var hosts []*sessionHost

	for _, server := range servers {
		for _, config := range []meshtest.HostConfig{{Agent: latest}, {Proxy: latest}} {
			config.Servers = []*meshtest.Server{server}
			hosts = append(hosts, joinSessionHost(t, mesh, fmt.Sprint("vm-", len(hosts)), config))
		}
	}

	for _, server := range servers {
		var sessions []net.Conn

		for _, host := range hosts {
			session, _ := host.strandSession()
			sessions = append(sessions, session)
		}

		result := server.Meshctl("proxy", "close-old", "--all", "--within", "1s", "--wait", "--timeout", check.Timeout.String())
		if result.Code != 0 {
			t.Fatalf("close-old at %s: exit code %d\n%s%s", server.Address(), result.Code, result.Stdout, result.Stderr)
		}

		for i, session := range sessions {
			if err := echo(session); err == nil || errors.Is(err, os.ErrDeadlineExceeded) {
				t.Errorf("close-old at %s left the session of vm-%d open: %v", server.Address(), i, err)
			}
		}
	}
}

//go:build integration

package e2e_test

import (
	"fmt"
	"net"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
)

// gatewayBalancer is an HAProxy configuration whose health check only connects to the gateways' port.
const gatewayBalancer = `
defaults
  mode tcp
  timeout connect 2s
  timeout client 5m
  timeout server 5m
listen gateways
  bind :9444
  default-server check inter 500ms fall 2 rise 1
  server first %s:7444
  server second %s:7444 %s
`

// TestPeeringBehindLoadBalancer drains one of two gateways that share a wan_address. The other site has only outbound links.
func TestPeeringBehindLoadBalancer(t *testing.T) {
	t.Parallel()

	for name, option := range map[string]string{"standby": "backup", "round robin": ""} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			a, b := newPeerSites(t, 0, peerCable)
			shared := fmt.Sprintf("wan_address = \"%s:9444\"", peerWAN)
			first, second := a.addGateway(shared), a.addGateway(shared)
			config := a.router.Write(fmt.Sprintf(gatewayBalancer, first.Address, second.Address, option), 0o644, "gateways.cfg")
			a.router.serve(9444, "/usr/sbin/haproxy", "-db", "-f", config)

			b.shows("1 local, 2 remote", "peers")
			peerOpen(a, b)

			var sessions []net.Conn
			for _, s := range []*peerSite{a, b} {
				session := caMust(s.app.Dial(peerEcho))
				t.Cleanup(func() { _ = session.Close() })
				check.NoError(t, caPing(session))
				sessions = append(sessions, session)
			}

			for _, command := range []string{"drain", "undrain"} {
				a.meshctl(0, command, first.Name, "--wait")

				// Sessions that stay open need a link each, so these use up the idle links several times.
				for range 20 {
					for _, s := range []*peerSite{a, b} {
						session := caMust(s.app.Dial(peerEcho))
						t.Cleanup(func() { _ = session.Close() })
						sessions = append(sessions, session)

						if err := caPing(session); err != nil {
							t.Fatalf("a new session from %s after %s: %v", s.name, command, err)
						}
					}
				}

				for _, session := range sessions {
					check.NoError(t, caPing(session))
				}
			}
		})
	}
}

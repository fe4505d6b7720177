package dataplane_test

import (
	"io"
	"net"
	"net/netip"
	"strconv"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/egress"
	"github.com/meshd/meshd/proxy/listen"
	"github.com/meshd/meshd/tests/testutil/check"
)

// egressPaths return the proxy that connects to an external host, and a function that opens a session to that host.
var egressPaths = map[string]func(t *testing.T, external string) (*host, func() *net.TCPConn){
	"direct": func(t *testing.T, external string) (*host, func() *net.TCPConn) {
		t.Helper()

		h, unused, _ := plainTunnel(t, external)
		_ = unused.Close()

		return h, func() *net.TCPConn {
			client, _, _ := askForTunnel(t, h, external)
			return client
		}
	},
	"gateway": func(t *testing.T, external string) (*host, func() *net.TCPConn) {
		t.Helper()

		to := netip.MustParseAddrPort(external)

		m := newMesh(t, options{protocol: catalog.ProtocolTCP, apps: []string{closedPort}, intention: allow()})
		m.b.plan.Inbounds[0].Egress, m.b.plan.Inbounds[0].Outside, m.b.plan.Inbounds[0].Protocol = true, &proxy.Outside{Authority: "egress"}, catalog.ProtocolAuto
		m.b.plan.Egress = []catalog.Egress{{Name: to.Addr().String(), Service: "api", Ports: []uint16{to.Port()}, Protocol: catalog.ProtocolTCP}}
		m.b.apply()

		// The client stands in for a forward proxy, which sends the same preamble.
		return m.b, func() *net.TCPConn {
			client := dial(t, m.upstream)
			check.Must(client.Write(egress.Target{Host: to.Addr().String(), Port: to.Port()}.Preamble()))

			return client
		}
	},
}

func TestSilentExternalHostGetsMessagesButNoAbandonedRequest(t *testing.T) {
	t.Parallel()

	for name, start := range egressPaths {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			external := fullListener(t)
			h, open := start(t, external.Addr().String())

			impatient := open()
			check.Eventually(t, "the request's session is waiting", func() bool { return h.plane.Left() > 0 })
			check.Must(io.WriteString(impatient, "INCR\r\n"))
			time.Sleep(time.Second) // the client's timeout
			check.NoError(t, impatient.Close())

			for number := range heldMessages {
				closeWith(t, open(), strconv.Itoa(number))
			}

			check.Eventually(t, "the request counts as lost", func() bool { return h.metric(lostSessions) > 0 })

			// With a backlog of one, the kernel could reset connections that it seemed to accept.
			listen.SetBacklog(external, listen.MaxBacklog)

			var app collector
			go func() {
				for conn, err := external.Accept(); err == nil; conn, err = external.Accept() {
					accepted, _ := conn.(*net.TCPConn)
					go func() {
						app.serve(accepted)
						_ = conn.Close()
					}()
				}
			}()

			// A gateway has no kernel timestamps, so on a busy machine, it may doubt a message and report it instead.
			check.Eventually(t, "every message is delivered or reported", func() bool {
				app.mu.Lock()
				defer app.mu.Unlock()

				return len(app.received) > 0 && len(app.received)+int(h.metric(lostSessions)) == heldMessages+1
			})

			app.mu.Lock()
			defer app.mu.Unlock()

			same(t, "runs of the abandoned request", app.received["INCR\r\n"], 0)
		})
	}
}

func TestMessageThatAnExternalHostRefusesCountsAsLost(t *testing.T) {
	t.Parallel()

	for name, start := range egressPaths {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			external := fullListener(t)
			h, open := start(t, external.Addr().String())

			closeWith(t, open(), "message")
			check.NoError(t, external.Close()) // only now, so that the sender can't see the refusal

			check.Eventually(t, "the message counts as lost", func() bool { return h.metric(lostSessions) == 1 })
		})
	}
}

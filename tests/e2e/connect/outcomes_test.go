//go:build integration

package connect_test

import (
	"fmt"
	"io"
	"net"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
)

const statefulFirewall = `table inet firewall { chain input {
	type filter hook input priority 0; policy drop;
	meta l4proto ipv6-icmp accept; ct state invalid drop; ct state established,related accept; iif lo accept
}; }`

// compare checks that captured and direct calls have the wanted result, at every address.
func (r *rig) compare(want string, addresses ...string) {
	r.t.Helper()

	if addresses == nil {
		for _, port := range allPorts() {
			addresses = append(addresses, r.at(port), atIPv6(port))
		}
	}

	var calls sync.WaitGroup
	defer calls.Wait()

	for _, address := range addresses {
		for _, c := range []client{r.as(allowedUser), r.as(outsider)} {
			if want == timedOut {
				c = c.impatient()
			}

			calls.Go(func() { r.expect(c, address, want) })
		}
	}
}

func TestOutcomes(t *testing.T) {
	// The proxy has no capabilities, as under systemd.
	unprivileged := []string{"setpriv", "--bounding-set", "-all", "--inh-caps", "-all"}

	r := newRig(t, meshtest.HostConfig{ProxyWrapper: unprivileged}, meshtest.HostConfig{})
	r.awaitHolding()
	r.caller.Run("nft", statefulFirewall)

	// This host captures the adopted addresses too, but nothing on it may call them.
	r.destination.DefineService("idle", `workload { user = "61004" }`)

	for range 3 {
		r.compare(served)
		r.app.stop()
		r.compare(refused)
		r.app.start()
	}

	r.outage()
	r.fullBacklog()
	r.denials()
	r.oneConnectionPerClient()
	r.invisibleHealthChecks()
	r.singleThreadedServer()
	r.reusedSourcePort()

	if output := r.Servers[0].Meshctl("check", "--all").Stdout; strings.Contains(output, "connect() to an adopted address") {
		t.Errorf("meshctl check warns about a host that holds every call:\n%s", output)
	}
}

func (r *rig) outage() {
	filter := r.Filter(r.caller, r.destination, "drop")

	var patient sync.WaitGroup
	for _, port := range allPorts() {
		patient.Go(func() { r.compare(served, r.at(port)) })
	}

	r.compare(timedOut, r.at(tcpPort), r.at(httpPort), r.at(autoPort))
	filter.Remove()
	patient.Wait()
}

func (r *rig) fullBacklog() {
	r.app.stop()
	defer r.app.start()

	for _, port := range []int{tcpPort, httpPort} {
		_, service, _ := net.SplitHostPort(r.at(port))
		listener := r.destination.Machine.Listen(":" + service)

		socket, _ := listener.(*net.TCPListener)
		raw := check.Must(socket.SyscallConn())
		check.NoError(r.t, raw.Control(func(fd uintptr) { check.NoError(r.t, unix.Listen(int(fd), 0)) }))

		queued := check.Must(r.as(outsider).dial(r.at(port)))
		r.compare(timedOut, r.at(port))

		_ = queued.Close()
		_ = listener.Close()
	}
}

// denials checks that a denied caller never causes a connection to the application, whichever proxy denies it.
func (r *rig) denials() {
	r.awaitOpen(0)
	before := r.app.accepted.Load()

	r.expect(r.as(deniedUser), r.at(tcpPort), refused)
	r.expect(r.as(deniedUser), r.at(httpPort), "403")
	r.expect(r.as(deniedUser), r.at(autoPort), "403")

	// The caller's host doesn't learn of this deny.
	r.caller.Run("nft", "add table ip isolate; add chain ip isolate input { type filter hook input priority 0; };"+
		"add rule ip isolate input ip saddr "+r.Servers[0].Machine.Address+" drop")
	r.Meshctl("intention", "deny", "web", "api", "--replace")

	if opened := r.app.accepted.Load() - before; opened != 0 {
		r.t.Errorf("callers that their own proxy denies opened %d connections to the application", opened)
	}

	r.await(r.as(allowedUser), r.at(tcpPort), refused)
	r.awaitOpen(0)
	before = r.app.accepted.Load()

	r.expect(r.as(allowedUser), r.at(tcpPort), refused)
	r.expect(r.as(allowedUser), r.at(httpPort), "403")

	if opened := r.app.accepted.Load() - before; opened != 0 {
		r.t.Errorf("callers that the destination denies opened %d connections to the application", opened)
	}

	// The server's kernel now retransmits the deny to the caller's host, so a successful call wouldn't prove that it has the allow.
	r.caller.Run("nft", "delete table ip isolate")
	r.MeshctlWait("intention", "allow", "web", "api", "--replace")
	r.expect(r.as(allowedUser), r.at(tcpPort), served)
}

// TestDenialsAreNotErrors checks that a session that the destination's proxy denies doesn't count against the service.
func TestDenialsAreNotErrors(t *testing.T) {
	r := newRig(t, meshtest.HostConfig{}, meshtest.HostConfig{})
	r.awaitHolding()
	r.await(r.as(allowedUser), r.at(tcpPort), served)

	total := func() flow.Flow {
		var report flow.Report
		check.Eventually(t, "both hosts report their history", func() bool {
			report = check.Must(r.Servers[0].API.Flows(t.Context(), flow.Window{Source: "web", Destination: "api"}))
			return report.Hosts == 2 && len(report.Silent) == 0
		})

		return flow.Total(report.Flows)
	}

	before := total()
	r.denials()

	if after := total(); after.Errors != before.Errors || after.Denied == before.Denied {
		t.Errorf("got %d more errors and %d more denials, want only denials", after.Errors-before.Errors, after.Denied-before.Denied)
	}
}

// oneConnectionPerClient checks that the application's connection lives exactly as long as the client's.
func (r *rig) oneConnectionPerClient() {
	for _, port := range allPorts() {
		r.awaitOpen(0)
		before := r.app.accepted.Load()

		conn := check.Must(r.as(allowedUser).dial(r.at(port)))
		for range 3 {
			if got := request(conn); got != served {
				r.t.Errorf("port %d: %s", port, got)
			}
		}

		// On a port of unknown protocol, a slow client also causes a probe.
		if opened := r.app.accepted.Load() - before; opened != 1 && port != autoPort {
			r.t.Errorf("port %d: one client caused %d connections to the application", port, opened)
		}

		_ = conn.Close()
		r.awaitOpen(0)
	}

	for _, port := range []int{tcpPort, httpPort} {
		conn := check.Must(r.as(allowedUser).dial(r.at(port)))
		r.awaitOpen(1)
		r.app.stop()

		_ = conn.SetReadDeadline(time.Now().Add(check.Timeout))
		if data, err := io.ReadAll(conn); len(data) > 0 || err != nil {
			r.t.Errorf("port %d: the application closed an idle connection, and the client got %q, %v", port, data, err)
		}

		_ = conn.Close()
		r.app.start()
		r.awaitOpen(0)
	}
}

// invisibleHealthChecks checks that the application doesn't see a client that never completes its handshake. MySQL blocks a host after
// 100 empty connections in a row.
func (r *rig) invisibleHealthChecks() {
	const checks = 20

	for _, user := range []int{outsider, allowedUser} {
		for _, port := range allPorts() {
			before := r.app.accepted.Load()

			for range checks {
				probe := check.Must(client{host: r.caller, user: user, delaysACK: true}.dial(r.at(port)))
				sock.Reset(probe)
			}

			r.expect(r.as(user), r.at(port), served)

			// The kernel completes a handshake by itself after 200 ms, so a stall can reveal a check, with or without the mesh.
			if seen := r.app.accepted.Load() - before - 1; seen > checks/2 {
				r.t.Errorf("user %d, port %d: the application saw %d of %d health checks", user, port, seen, checks)
			}
		}
	}
}

// singleThreadedServer would hang if the connection of a health check, or of a client that has left, stayed open.
func (r *rig) singleThreadedServer() {
	second := r.addCaller("c", meshtest.HostConfig{})
	r.awaitMesh(second)
	r.await(client{host: second, user: deniedUser}, r.at(tcpPort), refused)

	r.app.stop()
	r.app.start()
	r.app.singleThreaded.Store(true)
	defer r.app.singleThreaded.Store(false)

	for round := range 6 {
		for _, port := range allPorts() {
			for _, host := range []*meshtest.Host{r.caller, second} {
				probe := check.Must(client{host: host, user: allowedUser, delaysACK: round%3 == 0}.dial(r.at(port)))
				if round%3 < 2 {
					sock.Reset(probe)
				} else {
					_ = probe.Close()
				}
			}

			r.expect(r.as(allowedUser), r.at(port), served)
			r.expect(client{host: second, user: allowedUser}, r.at(port), served)
		}
	}

	r.awaitOpen(0)
}

// reusedSourcePort checks that a caller that gives up doesn't leave its identity to the next user of its port.
func (r *rig) reusedSourcePort() {
	for i, next := range []struct {
		user int
		want string
	}{
		{deniedUser, "403"},
		{outsider, refused},
		{allowedUser, served},
	} {
		quitter := client{host: r.caller, user: allowedUser, port: 21000 + i, timeout: 200 * time.Millisecond}

		filter := r.Filter(r.caller, r.destination, "drop")
		r.expect(quitter, r.at(httpPort), timedOut)
		filter.Remove()

		// Only the mesh gets through.
		_, port, _ := strings.Cut(r.at(httpPort), ":")
		filter = r.Filter(r.caller, r.destination, "iif != lo tcp dport "+port+" reject with tcp reset")
		r.expect(client{host: r.caller, user: next.user, port: quitter.port}, r.at(httpPort), next.want)
		filter.Remove()
	}
}

// Idle HTTP clients cost a destination nothing without reservations, so theirs must not crowd out other calls.
func TestIdleClientsDoNotFillTheDestination(t *testing.T) {
	const limit = 40

	r := newRig(t, meshtest.HostConfig{}, meshtest.HostConfig{ProxyHCL: fmt.Sprintf("limits { connections = %d }", limit)})
	r.awaitHolding()

	var idle []net.Conn

	for range 2 * limit {
		conn := check.Must(r.as(allowedUser).dial(r.at(httpPort)))
		t.Cleanup(func() { _ = conn.Close() })

		idle = append(idle, conn)
	}

	// Only links that haven't just been opened are reclaimed.
	r.await(r.as(allowedUser), r.at(httpPort), served)

	for _, conn := range idle {
		if got := request(conn); got != served {
			t.Fatalf("an idle client's request: %s", got)
		}
	}
}

func TestLongRoundTrip(t *testing.T) {
	r := newRig(t, meshtest.HostConfig{}, meshtest.HostConfig{})
	r.awaitHolding()
	r.Delay(r.caller, r.destination, 400*time.Millisecond)

	addresses := []string{r.at(tcpPort), r.at(httpPort)}

	// A refusal costs its link, so the later rounds start with a handshake.
	for range 2 {
		r.compare(served, addresses...)
		r.app.stop()
		r.compare(refused, addresses...)
		r.compare(refused, addresses...)
		r.app.start()
	}
}

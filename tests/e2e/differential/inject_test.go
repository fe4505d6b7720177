//go:build integration

package differential_test

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
)

const (
	dropAll  = "counter drop"
	fewPorts = 100
)

func callerHost(tr *trial) *meshtest.Host      { return tr.caller }
func destinationHost(tr *trial) *meshtest.Host { return tr.destination }

// prove fails the test unless a fault had the expected effect.
func (tr *trial) prove(effect string, happened bool) {
	if !happened {
		tr.t.Errorf("the fault had no effect: expected that %s", effect)
	}
}

// firstRequest returns the current outcome of the first TCP request under the fault.
func (tr *traffic) firstRequest() error {
	return tr.outcomes()[cell{workload: "request", service: tcpService.name, phase: onset}]
}

// together injects faults in order, and heals them in reverse order.
func together(injectors ...injector) injector {
	return func(tr *trial) func() {
		var heals []func()
		for _, inject := range injectors {
			heals = append(heals, inject(tr))
		}

		return func() {
			for _, heal := range slices.Backward(heals) {
				heal()
			}
		}
	}
}

func filterRequests(rule string) injector {
	return func(tr *trial) func() { return tr.filter(tr.caller, tr.destination, rule) }
}

func filterResponses(rule string) injector {
	return func(tr *trial) func() { return tr.filter(tr.destination, tr.caller, rule) }
}

func filterBoth(rule string) injector { return together(filterResponses(rule), filterRequests(rule)) }

func (tr *trial) filter(from, to *meshtest.Host, rule string) (heal func()) {
	filter := tr.Filter(from, to, rule)
	return func() {
		check.Eventually(tr.t, "a packet matches "+rule, filter.Matched)
		filter.Remove()
	}
}

// dropInHandshakes passes only the first three packets of a new connection: the SYN, the ACK, and the ClientHello or the start of a request.
func dropInHandshakes(tr *trial) func() {
	// The kernel only starts counting now, so an established connection would also get three packets through. That is enough
	// to open a session, whose data then arrives after the fault.
	filter := tr.Filter(tr.caller, tr.destination,
		"tcp flags & syn == syn ct mark set 1",
		"meta l4proto tcp ct mark != 1 drop",
		"ct original packets > 3 counter drop",
	)

	return func() {
		check.Eventually(tr.t, "a handshake is interrupted", filter.Matched)
		filter.Remove()
	}
}

// forgetFlows installs a stateful firewall that passes only the TCP connections whose handshake it has seen. It stays in place.
func forgetFlows(verdict string) injector {
	rules := []string{
		"tcp flags & syn == syn ct mark set 1",
		"tcp flags & rst == 0 ct mark != 1 counter " + verdict,
	}

	return func(tr *trial) func() {
		filter := tr.Filter(tr.caller, tr.destination, rules...)
		tr.Filter(tr.destination, tr.caller, rules...)
		return func() { check.Eventually(tr.t, "the firewall blocks a packet", filter.Matched) }
	}
}

func shrinkMTU(tr *trial) func() {
	for _, host := range tr.hosts() {
		host.Run("ip", "link", "set", "eth0", "mtu", "576")
	}
	return func() { tr.prove("TCP uses the MTU", strings.Contains(tr.caller.Run("ss", "-tin"), "pmtu:576 ")) }
}

func delay(roundTrip time.Duration) injector {
	return func(tr *trial) func() {
		tr.Delay(tr.caller, tr.destination, roundTrip)

		// This also resolves the addresses on the new link, before the calls need them.
		start := time.Now()
		_, err := tr.directRoute(tcpService).dial(tr.t.Context(), tcpService)
		check.NoError(tr.t, err)
		tr.prove("connecting takes a round trip", time.Since(start) >= roundTrip)
		return func() {}
	}
}

func throttle(rate string) injector {
	return func(tr *trial) func() {
		toCaller, toDestination := tr.Throttle(tr.caller, rate), tr.Throttle(tr.destination, rate)
		return func() { tr.prove("packets queue", toCaller() && toDestination()) }
	}
}

func cutOffServers(tr *trial) func() {
	tr.Partition(tr.Servers[0].Machine, tr.caller.Machine, tr.destination.Machine)
	return func() {
		tr.AwaitOutput("stale", "nodes")
		tr.Heal()
	}
}

// reconnectLast cuts off the servers, and lets one host reach them only after the other has seen it as stale.
func reconnectLast(host func(*trial) *meshtest.Host) injector {
	return func(tr *trial) func() {
		healPartition := cutOffServers(tr)
		server := tr.Servers[0].Machine.Address
		host(tr).Run("ip", "route", "add", "blackhole", server)

		return func() {
			healPartition()
			tr.AwaitOutput(",connected", "nodes", "-o", "csv")

			<-time.After(3 * time.Second) // how much longer the fault lasts for this host
			host(tr).Run("ip", "route", "del", "blackhole", server)
		}
	}
}

func isolateDestination(tr *trial) func() {
	tr.Partition(tr.destination.Machine, tr.caller.Machine, tr.Servers[0].Machine)
	return func() {
		tr.AwaitOutput("stale", "nodes")
		tr.Heal()
	}
}

func killAgents(tr *trial) func() {
	tr.caller.Agent.Kill()
	tr.destination.Agent.Kill()
	return tr.startAgents
}

func stopAgents(tr *trial) func() {
	tr.caller.Agent.Stop()
	tr.destination.Agent.Stop()
	return tr.startAgents
}

// startAgents returns once the proxies have a configuration from the new agents.
func (tr *trial) startAgents() {
	for _, host := range tr.hosts() {
		host.Agent.Start()
		tr.startCalls(during)
	}
	tr.awaitService(tr.addNeighbor(), tcpService)
	tr.MeshctlWait("intention", "allow", "neighbor", tcpService.name)
}

func hotRestartProxies(tr *trial) func() {
	for _, host := range tr.hosts() {
		tr.startCalls(during)
		host.Proxy.Upgrade(meshtest.Checkout())
	}
	return func() {}
}

func crashProxy(host func(*trial) *meshtest.Host) injector {
	return func(tr *trial) func() {
		host(tr).Proxy.Kill()
		return host(tr).Proxy.Start
	}
}

// restartProxy stops a proxy and starts it again, as systemctl restart does. The idle sessions keep it draining until its deadline.
func restartProxy(host func(*trial) *meshtest.Host) injector {
	return func(tr *trial) func() {
		proxy := host(tr).Proxy
		proxy.Signal(syscall.SIGTERM)

		return func() {
			tr.prove("idle sessions delay the exit", proxy.Running())
			check.Eventually(tr.t, "the proxy exits", func() bool { return !proxy.Running() })
			check.NoError(tr.t, proxy.Err())

			proxy.Start()
			tr.awaitServices()
		}
	}
}

// freezeMesh suspends a host's agent and proxy, as heavy swapping does. The kernel keeps running.
func freezeMesh(host func(*trial) *meshtest.Host) injector {
	return func(tr *trial) func() {
		host(tr).Agent.Freeze()
		host(tr).Proxy.Freeze()

		return func() {
			tr.prove("the proxy serves no request", tr.mesh.firstRequest() != nil)
			host(tr).Proxy.Thaw()
			host(tr).Agent.Thaw()
		}
	}
}

// reloadFirewalls replaces the hosts' rulesets at the start and at the end of the fault.
func reloadFirewalls(tr *trial) func() {
	const ruleset = `flush ruleset
table inet filter {
	chain input {
		type filter hook input priority 0
		ct state established,related accept
	}
}
`
	reload := func() {
		for _, host := range tr.hosts() {
			host.Run("nft", "-f", host.Machine.Write(ruleset, 0o600, "firewall.nft"))
		}
	}

	reload()
	return func() {
		tr.awaitService(tr.meshRoute(tcpService), tcpService)
		reload()
	}
}

// limitPorts leaves the destination host fewer ephemeral ports than it gets connections.
func limitPorts(tr *trial) func() {
	const first = 61000 // above the default range
	tr.destination.Run("sysctl", "-w", fmt.Sprintf("net.ipv4.ip_local_port_range=%d %d", first, first+fewPorts-1))

	return func() {
		sockets := tr.destination.Run("ss", "-Htan", fmt.Sprint("sport >= ", first))
		tr.prove("the proxy uses these ports", sockets != "")
	}
}

// addNeighbor defines a second service on the caller's host, and returns the route through its upstreams.
func (tr *trial) addNeighbor() route {
	neighbor := route{from: tr.caller.Machine, address: "127.0.0.2"}
	tr.defineCaller("neighbor", neighbor)
	return neighbor
}

// noisyNeighbor has another service open sessions until the mesh refuses one, and keep them open.
func noisyNeighbor(to service, open callFunc) injector {
	return func(tr *trial) func() {
		neighbor := tr.addNeighbor()
		tr.awaitService(neighbor, to)

		ctx, cancel := context.WithTimeout(tr.t.Context(), check.Timeout)
		c := neighbor.client(ctx, to)
		c.http.HTTP2 = &http.HTTP2Config{MaxReceiveBufferPerStream: 64 << 10}

		var err error
		opened := 0
		for ; opened < 2000 && err == nil; opened++ {
			err = open(ctx, c)
		}

		tr.t.Logf("the neighbor's session %d: %v", opened, err)
		tr.prove("the mesh refuses the neighbor", err != nil && ctx.Err() == nil)
		return cancel
	}
}

func abandonDownload(ctx context.Context, c *client) error {
	_, err := c.start(ctx, fmt.Sprint("send/", backlogSize), http.NoBody)
	return err
}

func restartApp(tr *trial) func() {
	tr.app.Kill(syscall.SIGKILL)
	return func() {
		tr.prove("direct requests fail", tr.direct.firstRequest() != nil)

		// Waiting for each change of health keeps a late report from reaching into the next phase.
		for _, to := range siteServices {
			tr.AwaitOutput("critical", "instances", to.name)
		}
		tr.startApp()
		tr.startCalls(recovery)
		tr.awaitServices()
	}
}

func pauseApp(tr *trial) func() {
	tr.app.Freeze(tr.t)
	return func() {
		tr.prove("direct requests wait", errors.Is(tr.direct.firstRequest(), errUnfinished))
		tr.app.Thaw(tr.t)
	}
}

func stopAccepting(tr *trial) func() {
	heal := tr.overflowBacklog("stop-accepting", "resume-accepting")

	// A request that still found room in a queue would run late on either route.
	for _, to := range messageServices {
		via := tr.directRoute(to)
		via.connectTimeout = 200 * time.Millisecond

		check.Eventually(tr.t, "the accept queue of "+to.name+" is full", func() bool {
			_, err := via.dial(tr.t.Context(), to)
			return err != nil
		})
	}
	return heal
}

// slowDownCollector keeps the collector working, but more slowly than its messages arrive.
func slowDownCollector(tr *trial) func() {
	return tr.overflowBacklog("slow-down-collector", "speed-up-collector")
}

// overflowBacklog runs the operations that start and end an overflow of the application's accept queues.
func (tr *trial) overflowBacklog(start, end string) (heal func()) {
	// With SYN cookies, the kernel can reset a direct connection that meets a full queue.
	tr.destination.Run("sysctl", "-w", "net.ipv4.tcp_syncookies=0")
	tr.control(start)

	return func() {
		const counter = "TcpExtListenOverflows" // nstat prints it only if it isn't zero
		tr.prove("an accept queue overflows", strings.Contains(tr.destination.Run("nstat", "-as", counter), counter))
		tr.control(end)
	}
}

func stopReading(tr *trial) func() {
	tr.control("stop-reading")
	return func() {
		tr.prove("a TCP window is closed", strings.Contains(tr.caller.Run("ss", "-tno"), "timer:(persist"))
		tr.control("resume-reading")
	}
}

func closeIdle(how string) injector {
	return func(tr *trial) func() {
		tr.control("close-idle/" + how)
		return func() {}
	}
}

// sendGoAway has the application retire the HTTP/2 connection that carries the mesh's open streams.
func sendGoAway(tr *trial) func() {
	ctx := tr.t.Context()
	c := tr.meshRoute(http2Service).client(ctx, http2Service)
	call := func(operation string) string {
		output, err := c.call(ctx, operation, http.NoBody)
		check.NoError(tr.t, err)
		return output
	}

	retired := call("peer")
	call("goaway")
	return func() { tr.prove("the proxy reconnects", call("peer") != retired) }
}

// resetRequests has the application reset enough consecutive requests to trigger outlier detection.
func resetRequests(tr *trial) func() {
	ctx := tr.t.Context()
	for _, to := range byteServices {
		c := tr.meshRoute(to).client(ctx, to)
		for range 20 {
			output, err := c.call(ctx, "reset", http.NoBody)
			// Over TCP, the writing goroutine may be the one that gets the error.
			tr.prove("the request fails", err != nil || to.wire == wireTCP && output == "")
		}
	}
	return func() {}
}

// cancelRequests abandons requests that have reached the application, on the clients' pooled connections.
func cancelRequests(tr *trial) func() {
	control := tr.controlClient(tr.t.Context())
	for _, to := range httpServices {
		for i := range 150 {
			id := fmt.Sprint(to.name, "-", i)
			ctx, cancel := context.WithCancel(tr.t.Context())
			go func() {
				defer cancel()
				_, _ = control.call(ctx, "wake/"+id, http.NoBody)
			}()

			_, err := tr.mesh.pools[to].call(ctx, "poll/"+id, http.NoBody)
			tr.prove("the request is canceled", errors.Is(err, context.Canceled))
		}
	}
	return func() {}
}

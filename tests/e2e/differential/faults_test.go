//go:build integration

package differential_test

import (
	"slices"
	"time"

	"github.com/meshd/meshd/tests/testutil/meshtest"
)

// fault is something that goes wrong while the workloads run.
type fault struct {
	name     string
	duration time.Duration
	inject   injector
	// breaks selects the cells that can fail without the mesh, too. All others must succeed directly.
	// Declaring them keeps a lucky direct call from deciding the verdict.
	breaks selector
	// loses describes the one-way messages that the mesh may lose. All others must arrive exactly once.
	loses loss
	// runsLate means that the fault pauses or slows down a request's path without blocking it, so an abandoned request can run late.
	runsLate bool

	site siteConfig
	// workloads run in addition to the common ones.
	workloads []workload
	// short includes the fault in the short form, and mixed in TestMixedReleases.
	short, mixed bool
	// retransmits means that recovery depends on TCP's retransmission timer, so the fault also runs on an old kernel.
	retransmits bool
	// stallsMesh means that the fault stops a proxy, so only the mesh's calls have to wait for its end.
	stallsMesh bool
	// random means that chance decides which calls are slow, so medians are compared instead of the slowest calls. It implies runsLate.
	random bool
	// permanent means that the fault never heals, so the last round of calls is timed together with those during the fault.
	permanent bool
}

// injector starts a fault, and returns the function that ends it. One of the two must prove that the fault took effect.
type injector func(*trial) (heal func())

func (f fault) worksDirectly(c cell) bool { return !f.breaks.has(c) }

func (f fault) mustSucceed(c cell) bool {
	return f.worksDirectly(c) && !exceptions[f.name].cells.has(c)
}

const restartReason = "a stopping proxy serves no new calls, and closes its connections at the drain deadline"

// exceptions are the only accepted differences, by the name of the fault.
var exceptions = map[string]struct {
	cells  selector
	reason string
}{
	"caller proxy crashes":       {withPools(in(throughout)), "a proxy's connections end with its process"},
	"destination proxy crashes":  {in(throughout, onset), "a proxy's connections end with its process"},
	"caller proxy restarts":      {withPools(in(throughout, onset, during)), restartReason},
	"destination proxy restarts": {in(throughout, onset, during), restartReason},
	"host isolated 50s": {
		in(throughout, onset, during),
		"work ends after 30 s of silence if the servers have lost the node too",
	},
	"firewall forgets flows": {
		in(onset),
		"a request that was sent on a dead pooled link may have been delivered, so it isn't retried",
	},
	"firewall resets flows": {
		in(onset),
		"a request that was sent on a dead pooled link may have been delivered, so it isn't retried",
	},
}

func in(phases ...phase) selector {
	return func(c cell) bool { return slices.Contains(phases, c.phase) }
}

// withPools adds the calls that may reuse a client's connection from before the fault.
func withPools(others selector) selector {
	return func(c cell) bool { return others.has(c) || c.pooled && c.phase != before }
}

func faults() []fault {
	all := slices.Concat(networkFaults, hostFaults, applicationFaults, gatewayFaults)
	for _, f := range all {
		if f.retransmits {
			f.name += oldKernelSuffix
			f.site.oldKernel = true
			f.short, f.mixed = false, false
			all = append(all, f)
		}
	}
	return all
}

// patientSite is for faults that silence the destination. TestUnreachableUpstream covers the default policy in that case.
var patientSite = siteConfig{patient: true}

var networkFaults = []fault{
	{name: "outage 3s", site: patientSite, duration: 3 * time.Second, inject: filterBoth(dropAll), mixed: true, retransmits: true},
	{name: "outage 15s", site: patientSite, duration: 15 * time.Second, inject: filterBoth(dropAll), short: true, retransmits: true},
	{name: "outage 45s", site: patientSite, duration: 45 * time.Second, inject: filterBoth(dropAll), mixed: true, retransmits: true},
	// The kernel sends its last SYN after about a minute, and a proxy holds messages for two.
	{
		name: "outage 120s", site: patientSite, duration: 120 * time.Second,
		inject: filterBoth(dropAll), breaks: withPools(in(onset, during)), loses: loss{senders: []phase{before, during}},
	},
	{
		name: "outage with full buffers", site: patientSite, duration: 15 * time.Second,
		inject: filterBoth(dropAll), workloads: backlogWorkloads, retransmits: true,
	},
	{
		name: "outage without servers", site: patientSite, duration: 45 * time.Second,
		inject: together(cutOffServers, filterBoth(dropAll)),
	},
	{
		name: "outage and late caller", site: patientSite, duration: 33 * time.Second,
		inject: together(reconnectLast(callerHost), filterBoth(dropAll)),
	},
	{
		name: "outage and late destination", site: patientSite, duration: 33 * time.Second,
		inject: together(reconnectLast(destinationHost), filterBoth(dropAll)),
	},
	{
		name: "outage in handshakes", site: patientSite, duration: 9 * time.Second,
		inject: dropInHandshakes, short: true, retransmits: true,
	},
	{name: "requests dropped", site: patientSite, duration: 15 * time.Second, inject: filterRequests(dropAll), retransmits: true},
	{name: "responses dropped", site: patientSite, duration: 15 * time.Second, inject: filterResponses(dropAll), retransmits: true},
	{
		name: "random loss", duration: 15 * time.Second,
		inject: filterBoth("numgen random mod 100 < 10 counter drop"), site: siteConfig{reno: true}, retransmits: true, random: true,
	},
	{
		name: "firewall forgets flows", duration: 15 * time.Second,
		inject: forgetFlows("drop"), breaks: withPools(in(throughout)), loses: lossInFlight,
	},
	{
		name: "firewall resets flows", duration: 6 * time.Second,
		inject: forgetFlows("reject with tcp reset"), breaks: withPools(in(throughout)), loses: lossInFlight,
	},
	{
		name: "firewall rejects packets", duration: 6 * time.Second,
		inject: filterRequests("counter reject with icmp type host-unreachable"), breaks: in(onset, during),
	},
	{name: "small MTU", duration: 3 * time.Second, inject: shrinkMTU},
	{name: "delay 280ms", duration: 6 * time.Second, inject: delay(280 * time.Millisecond)},
	{
		// A busy machine adds to the delay, which could then exceed the default connect timeout.
		name: "delay 50ms", duration: 3 * time.Second, inject: delay(50 * time.Millisecond), mixed: true,
		site: patientSite,
	},
	// This round trip exceeds the default connect timeout.
	{name: "delay 1200ms", site: patientSite, duration: 9 * time.Second, inject: delay(1200 * time.Millisecond), runsLate: true},
	{
		name: "congestion", duration: 9 * time.Second,
		inject: throttle("2mbit"), site: siteConfig{reno: true}, retransmits: true, random: true, permanent: true,
	},
}

var hostFaults = []fault{
	{name: "servers cut off", duration: 45 * time.Second, inject: cutOffServers},
	{name: "agents killed", duration: 3 * time.Second, inject: killAgents, short: true, mixed: true},
	{name: "agents restarted", duration: 3 * time.Second, inject: stopAgents},
	{name: "proxies hot restarted", duration: 3 * time.Second, inject: hotRestartProxies},
	{name: "caller proxy crashes", duration: 3 * time.Second, inject: crashProxy(callerHost), stallsMesh: true, loses: lossUntilHealed},
	{
		name: "destination proxy crashes", duration: 3 * time.Second,
		inject: crashProxy(destinationHost), stallsMesh: true, loses: lossUntilHealed,
	},
	// These last until the drain deadline of 30 s.
	{
		name: "caller proxy restarts", site: siteConfig{allowExits: true}, duration: 24 * time.Second,
		inject: restartProxy(callerHost), stallsMesh: true,
	},
	{
		name: "destination proxy restarts", site: siteConfig{allowExits: true}, duration: 24 * time.Second,
		inject: restartProxy(destinationHost), stallsMesh: true,
	},
	{name: "host isolated 50s", duration: 50 * time.Second, inject: isolateDestination, loses: loss{senders: []phase{before}}},
	{
		name: "machine paused", site: patientSite, duration: 15 * time.Second,
		inject: together(isolateDestination, freezeMesh(destinationHost), pauseApp),
	},
	{
		name: "destination frozen", site: patientSite, duration: 45 * time.Second,
		inject: together(freezeMesh(destinationHost), pauseApp), runsLate: true,
	},
	{name: "caller frozen", duration: 45 * time.Second, inject: freezeMesh(callerHost), stallsMesh: true, runsLate: true},
	{name: "firewall reload", duration: 3 * time.Second, inject: reloadFirewalls, site: siteConfig{captured: true}},
	{
		name: "few ports", duration: 6 * time.Second, inject: limitPorts, site: siteConfig{onHostAddress: true},
		workloads: []workload{{name: "series", services: []service{tcpService}, call: series(fewPorts / 2)}},
	},
	{
		name: "neighbor takes descriptors", duration: 6 * time.Second, inject: noisyNeighbor(tcpService, echoOnce),
		site: siteConfig{destination: meshtest.HostConfig{ProxyDescriptors: 1200}},
	},
	{
		name: "neighbor takes connections", duration: 6 * time.Second, inject: noisyNeighbor(http1Service, echoOnce),
		site: siteConfig{destination: meshtest.HostConfig{ProxyHCL: "limits { connections = 600 }"}},
	},
	{
		name: "neighbor takes memory", duration: 6 * time.Second, inject: noisyNeighbor(http2Service, abandonDownload),
		site: siteConfig{caller: meshtest.HostConfig{ProxyFlags: []string{"--memory-limit", "64MiB"}}},
	},
}

var applicationFaults = []fault{
	{
		name: "app restarts", duration: 6 * time.Second,
		inject: restartApp, breaks: withPools(in(throughout, onset, during)), loses: lossInFlight,
	},
	{name: "app paused 12s", duration: 12 * time.Second, inject: pauseApp, runsLate: true, short: true},
	{name: "app paused 45s", duration: 45 * time.Second, inject: pauseApp, runsLate: true},
	{name: "app accepts slowly", duration: 9 * time.Second, inject: stopAccepting},
	{name: "app accepts patient callers slowly", site: patientSite, duration: 9 * time.Second, inject: stopAccepting},
	{name: "app collects slowly", duration: 15 * time.Second, inject: slowDownCollector},
	{name: "app reads slowly", duration: 45 * time.Second, inject: stopReading, workloads: backlogWorkloads, runsLate: true, mixed: true},
	{name: "app closes idle connections", duration: 3 * time.Second, inject: closeIdle("fin"), breaks: withPools(nil)},
	{name: "app resets idle connections", duration: 3 * time.Second, inject: closeIdle("reset"), breaks: withPools(nil)},
	{name: "app sends GOAWAY", duration: 3 * time.Second, inject: sendGoAway},
	{name: "app resets requests", duration: 3 * time.Second, inject: resetRequests, short: true, mixed: true},
	{name: "clients cancel requests", duration: 3 * time.Second, inject: cancelRequests},
}

//go:build integration

package differential_test

import (
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/meshd/meshd/tests/testutil/meshtest"
)

var (
	ingressSite = siteConfig{build: buildIngress, patient: true}
	egressSite  = siteConfig{build: buildEgress, patient: true}
	// In peerSite, the mesh gateways run on the caller's and the destination's hosts, so a fault between those hits the gateways' links.
	peerSite          = siteConfig{build: func(s *site) { buildPeers(s, false) }, peered: true, patient: true}
	dedicatedPeerSite = siteConfig{build: func(s *site) { buildPeers(s, true) }, peered: true, patient: true}
)

var gatewayFaults = []fault{
	{name: "ingress outage 15s", site: ingressSite, duration: 15 * time.Second, inject: filterBoth(dropAll)},
	{name: "ingress app paused", site: siteConfig{build: buildIngress}, duration: 12 * time.Second, inject: pauseApp, runsLate: true},
	{name: "egress outage 6s", site: egressSite, duration: 6 * time.Second, inject: cutOffGateways(destinationHost)},
	{name: "egress caller cut off", site: egressSite, duration: 9 * time.Second, inject: cutOffGateways(callerHost)},
	{name: "peer outage 12s", site: peerSite, duration: 12 * time.Second, inject: filterBoth(dropAll)},
	{name: "peer outage 45s", site: peerSite, duration: 45 * time.Second, inject: filterBoth(dropAll)},
	{name: "peer outage in handshakes", site: peerSite, duration: 9 * time.Second, inject: dropInHandshakes},
	{
		name: "peer gateway frozen", site: peerSite, duration: 9 * time.Second,
		inject: freezeMesh(destinationHost), stallsMesh: true, runsLate: true,
	},
	{name: "peer caller cut off", site: dedicatedPeerSite, duration: 9 * time.Second, inject: cutOffGateways(callerHost)},
	{name: "peer destination cut off", site: dedicatedPeerSite, duration: 9 * time.Second, inject: cutOffGateways(destinationHost)},
}

// cutOffGateways partitions the caller or the destination from the other one, and from the dedicated gateways.
func cutOffGateways(host func(*trial) *meshtest.Host) injector {
	return func(tr *trial) func() {
		for _, other := range append(tr.hosts(), tr.gateways...) {
			if other != host(tr) {
				tr.Partition(host(tr).Machine, other.Machine)
			}
		}

		return func() {
			tr.prove("direct requests wait", errors.Is(tr.direct.firstRequest(), errUnfinished))
			tr.prove("the mesh serves no request", tr.mesh.firstRequest() != nil)
			tr.Heal()
		}
	}
}

// buildIngress replaces the caller's upstreams with an ingress gateway. UDP keeps its upstream, because gateways have no UDP listeners.
func buildIngress(s *site) {
	s.startDestination(s.Mesh)
	defineServices(s.destination, "")
	s.Meshctl("intention", "allow", "*", "*")

	// All clients share one address, and together they exceed a client's connection limit while calls wait.
	var gateway strings.Builder
	gateway.WriteString("per_client { exempt = [\"127.0.0.1\"] }\n")

	for _, to := range siteServices {
		protocol, hosts := "http", `["app"]`
		switch to {
		case udpService:
			continue
		case tcpService, tcpMuxService, collectorService:
			protocol, hosts = "tcp", "[]"
		}

		fmt.Fprintf(&gateway, "listener %q {\nport = %d\nprotocol = %q\n}\n", to.name, to.port, protocol)
		fmt.Fprintf(&gateway, "site %[1]q {\nlisteners = [%[1]q]\nservice = %[1]q\nhosts = %s\n}\n", to.name, hosts)
	}

	s.Apply("gateway \"edge\" {\n" + gateway.String() + "}")
	s.caller.DefineService("edge", "gateway {}")
	s.caller.DefineService("web", s.upstreamBlock("", udpService))
}

// buildEgress makes the application an external service behind an egress gateway.
func buildEgress(s *site) {
	s.startDestination(s.Mesh)
	s.gateways = []*meshtest.Host{s.Join("gateway", meshtest.HostConfig{})}
	defineServices(s.gateways[0], fmt.Sprintf("external = %q", s.destination.Machine.Address))

	s.Meshctl("intention", "allow", "*", "*")
	s.defineCaller("web", s.upstreams())
}

// buildPeers puts the destination in a peer mesh. dedicated gives the mesh gateways their own hosts.
func buildPeers(s *site, dedicated bool) {
	peer := s.StartPeer("far")
	s.startDestination(peer)
	defineServices(s.destination, "")

	local, remote := s.caller, s.destination
	if dedicated {
		local = s.Join("local-gw", meshtest.HostConfig{})
		remote = peer.Join("remote-gw", meshtest.HostConfig{})
		s.gateways = []*meshtest.Host{local, remote}
	}
	local.DefineService("mesh-gateway", "mesh_gateway {}")
	remote.DefineService("mesh-gateway", fmt.Sprintf(`mesh_gateway { wan_address = "%s:7444" }`, remote.Machine.Address))

	var exports, upstreams strings.Builder
	for _, to := range siteServices {
		fmt.Fprintf(&exports, "export %q { to = [\"home\"] }\n", to.name)
		upstreams.WriteString(s.upstreamBlock("far:", to))
	}

	peer.Apply(exports.String())
	peer.Meshctl("intention", "allow", "home:web", "*")
	s.caller.DefineService("web", upstreams.String())
}

func (s *site) startDestination(mesh *meshtest.Mesh) {
	s.destination = mesh.Join("destination", s.config.destination)
	s.startApp()
}

func defineServices(host *meshtest.Host, settings string) {
	for _, service := range siteServices {
		host.DefineService(service.name, fmt.Sprintf("port = %d\n%s\n%s", service.port, service.settings, settings))
	}
}

// upstreamBlock repeats a patient site's timeout, because service policies don't apply to a peer mesh's services.
func (s *site) upstreamBlock(prefix string, to service) string {
	protocol := "tcp"
	if to.wire == wireUDP {
		protocol = "udp"
	}

	timeouts := ""
	if s.config.patient && to.wire != wireUDP && to != collectorService {
		timeouts = patientTimeouts
	}
	return fmt.Sprintf("upstream %q {\nlocal_port = %d\nprotocol = %q\n%s\n}\n", prefix+to.name, to.port, protocol, timeouts)
}

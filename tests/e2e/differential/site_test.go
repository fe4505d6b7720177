//go:build integration

package differential_test

import (
	"context"
	"fmt"
	"net/http"
	"os"
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
	"github.com/meshd/meshd/tests/testutil/meshtest"
	"github.com/meshd/meshd/tests/testutil/programs"
)

// capturedUser is the ID of the user whose connections are captured.
const capturedUser = 65534

// patientTimeouts is the setting of a patient site. A direct connection attempt lasts about as long.
const patientTimeouts = `timeouts = { connect = "2m" }`

// siteConfig describes how a site differs from the defaults.
type siteConfig struct {
	// build replaces the default setup of everything but the server and the caller's host.
	build func(*site)

	caller, destination meshtest.HostConfig
	// server is the release that the server starts with.
	server programs.Release
	// patient sets a long timeouts.connect for each service, so that new calls wait through an outage.
	patient bool
	// oldKernel denies the proxies the socket options of Linux 6.15.
	oldKernel bool
	// captured sends TCP traffic into the mesh with traffic capture, instead of upstreams.
	captured bool
	// peered means that build puts the destination in a peer mesh.
	peered bool
	// onHostAddress makes the destination's proxy reach the application at the host's address, instead of loopback.
	onHostAddress bool
	// allowExits lets a process exit without the test waiting for it.
	allowExits bool
	// reno replaces the machine's congestion control. After heavy loss, BBR can throttle any connection for minutes.
	reno bool
}

// site is a mesh of one server, a host with the clients, and a host with the application.
type site struct {
	*meshtest.Mesh
	t                   *testing.T
	config              siteConfig
	caller, destination *meshtest.Host
	gateways            []*meshtest.Host // dedicated gateway hosts, if any
	app                 *machines.Process
}

// startSite returns once every service can be called through the mesh.
func startSite(t *testing.T, config siteConfig) *site {
	t.Helper()

	if config.captured {
		config.caller.ProxyHCL = `user = "root"`
		config.destination.ProxyHCL = `user = "root"`
	}

	if config.oldKernel {
		wrapper := []string{check.Must(os.Executable()), oldKernelArgument}
		config.caller.ProxyWrapper = wrapper
		config.destination.ProxyWrapper = wrapper
	}

	mesh := meshtest.Start(t, meshtest.Config{Namespaces: true, AllowExits: config.allowExits, ServerReleases: []programs.Release{config.server}})
	s := &site{Mesh: mesh, t: t, config: config}
	s.applyPolicies()

	s.caller = s.Join("caller", config.caller)
	if config.build != nil {
		config.build(s)
		s.awaitServices()
		return s
	}

	s.destination = s.Join("destination", config.destination)

	if config.reno {
		s.caller.Run("ip", "route", "add", s.destination.Machine.Address, "dev", "eth0", "congctl", "reno")
		s.destination.Run("ip", "route", "add", s.caller.Machine.Address, "dev", "eth0", "congctl", "reno")
	}
	s.startApp()

	s.Meshctl("intention", "allow", "*", "*")
	for _, service := range siteServices {
		settings := fmt.Sprintf("port = %d\n%s\n", service.port, service.settings)
		if config.onHostAddress {
			settings += fmt.Sprintf("address = %q", s.destination.Machine.Address)
		}
		s.destination.DefineService(service.name, settings)
	}
	s.defineCaller("web", s.upstreams())

	if config.captured {
		s.enableCapture()
	}
	s.awaitServices()

	if config.oldKernel {
		s.requireStandardRTO()
	}
	return s
}

func (s *site) applyPolicies() {
	var manifest strings.Builder
	for _, service := range services {
		var settings []string
		if service == tcpMuxService {
			settings = append(settings, "multiplex = true")
		}
		if s.config.patient {
			settings = append(settings, patientTimeouts)
		}

		if len(settings) > 0 {
			fmt.Fprintf(&manifest, "service_policy %q {\n%s\n}\n", service.name, strings.Join(settings, "\n"))
		}
	}
	s.Apply(manifest.String())
}

func (s *site) hosts() []*meshtest.Host { return []*meshtest.Host{s.caller, s.destination} }

func (s *site) directRoute(service) route {
	return route{from: s.caller.Machine, address: s.destination.Machine.Address}
}

func (s *site) meshRoute(to service) route {
	if s.config.captured && to.wire != wireUDP {
		return route{from: s.caller.Machine, address: s.destination.Machine.Address, user: capturedUser}
	}
	return s.upstreams()
}

func (s *site) upstreams() route { return route{from: s.caller.Machine, address: "127.0.0.1"} }

// defineCaller defines a service that has an upstream for each service at the route's address.
func (s *site) defineCaller(name string, upstreams route) {
	s.caller.DefineService(name, upstreamBlocks(siteServices, upstreams))
}

func upstreamBlocks(selected []service, upstreams route) string {
	var body strings.Builder
	for _, service := range selected {
		protocol := "tcp"
		if service.wire == wireUDP {
			protocol = "udp"
		}
		fmt.Fprintf(&body, "upstream %q {\nlocal_address = %q\nlocal_port = %d\nprotocol = %q\n}\n",
			service.name, upstreams.address, service.port, protocol)
	}
	return body.String()
}

func (s *site) enableCapture() {
	s.caller.DefineService("captured", fmt.Sprintf(`workload { user = "%d" }`, capturedUser))
	s.Apply(fmt.Sprintf("node \"destination\" {\nservices = [\"*\"]\naddresses = [%q]\n}", s.destination.Machine.Address))

	s.caller.Meshctl("capture", "on", "--confirm", "0s")
	s.destination.Meshctl("capture", "on", "--confirm", "0s")
}

func (s *site) awaitServices() {
	for _, service := range siteServices {
		s.awaitService(s.meshRoute(service), service)
	}
}

// awaitService waits until a route leads to a service through the proxies.
func (s *site) awaitService(via route, to service) {
	check.Retry(s.t, to.name+" can be called through the mesh", func() error {
		ctx, cancel := context.WithTimeout(s.t.Context(), check.Timeout)
		defer cancel()

		c := via.client(ctx, to)
		if err := shortRequest(ctx, c); err != nil || to.wire == wireGRPC || to.wire == wireUDP {
			return err
		}

		peer, err := c.call(ctx, "peer", http.NoBody)
		if strings.HasPrefix(peer, s.caller.Machine.Address+":") {
			return fmt.Errorf("the call came directly from %s", peer)
		}
		return err
	})
}

func (s *site) startApp() {
	s.app = s.destination.Machine.Start("app", check.Must(os.Executable()), appArgument, s.inboxPath())
	s.control("peer")
}

func (s *site) controlClient(ctx context.Context) *client {
	return route{from: s.destination.Machine, address: "127.0.0.1"}.client(ctx, controlService)
}

// control repeats an operation of the application until it succeeds.
func (s *site) control(operation string) {
	ctx, cancel := context.WithTimeout(s.t.Context(), check.Timeout)
	defer cancel()

	check.Retry(s.t, "the application runs "+operation, func() error {
		_, err := s.controlClient(ctx).call(ctx, operation, http.NoBody)
		return err
	})
}

//go:build integration

package differential_test

import (
	"errors"
	"fmt"
	"net/http"
	"net/netip"
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
	"github.com/meshd/meshd/tests/testutil/meshtest"
)

// addressKind is a way for clients to reach the overloadServices.
type addressKind struct {
	name string
	// configure sets up the clients' access to the mesh, and returns their routes. It is nil for the direct control.
	configure func(*site) map[service]route
	// short includes the kind in the short form.
	short bool
}

func addressKinds() []addressKind {
	return []addressKind{
		{name: "direct", short: true},
		{name: "explicit upstream", configure: useUpstreams, short: true},
		{name: "virtual address", configure: useVirtualAddresses},
		{name: "adopted address", configure: useAdoptedAddresses},
	}
}

// startSite returns once every route works. The direct control's site has no mesh.
func (kind addressKind) startSite(t *testing.T) (*site, map[service]route) {
	t.Helper()

	startups <- struct{}{}
	defer func() { <-startups }()

	s := &site{t: t}
	if kind.configure == nil {
		network := machines.NewNetwork(t, t.TempDir())
		s.caller = &meshtest.Host{Machine: network.Host(t, "caller")}
		s.destination = &meshtest.Host{Machine: network.Host(t, "destination")}
		s.destination.Machine.Env = []string{inOrderVariable + "=1"}
		s.startApp()
		return s, sameRoute(s.directRoute(collectorService))
	}

	host := meshtest.HostConfig{ProxyHCL: `user = "root"`, AgentHCL: `dns { forward = "off" }`}
	s.Mesh = meshtest.Start(t, meshtest.Config{Namespaces: true})
	s.caller = s.Join("caller", host)
	s.destination = s.Join("destination", host)
	s.startApp()

	s.Meshctl("intention", "allow", "*", "*")
	for _, to := range overloadServices {
		s.destination.DefineService(to.name, fmt.Sprintf("adoptable = true\nport = %d\n%s", to.port, to.settings))
	}

	routes := kind.configure(s)
	for to, via := range routes {
		s.awaitProxies(via, to)
	}
	return s, routes
}

func sameRoute(via route) map[service]route {
	routes := map[service]route{}
	for _, to := range overloadServices {
		routes[to] = via
	}
	return routes
}

func useUpstreams(s *site) map[service]route {
	s.caller.DefineService("web", upstreamBlocks(overloadServices, s.upstreams()))
	return sameRoute(s.upstreams())
}

func useVirtualAddresses(s *site) map[service]route {
	s.captureCaller()

	routes := map[service]route{}
	for _, to := range overloadServices {
		name := to.name + ".default.virtual.mesh"
		check.Retry(s.t, name+" resolves", func() error {
			result := s.caller.Machine.Run("dig", "+short", "@127.0.0.1", "-p", "7453", name)
			address, err := netip.ParseAddr(strings.TrimSpace(result.Stdout))
			routes[to] = route{from: s.caller.Machine, address: address.String(), user: capturedUser}
			return err
		})
	}
	return routes
}

const adoptionYAML = `---
kind: adoption
name: %s
stage: enforced
preserve_dialed_address: true
addresses:
- {address: "%s:%d", node: destination}
`

func useAdoptedAddresses(s *site) map[service]route {
	s.captureCaller()
	s.destination.Meshctl("capture", "on", "--confirm", "0s")

	address := s.destination.Machine.Address
	var manifest strings.Builder
	for _, to := range overloadServices {
		s.AwaitOutput("passing", "instances", to.name)
		fmt.Fprintf(&manifest, adoptionYAML, to.name, address, to.port)
	}
	s.MeshctlWait("apply", "-f", s.caller.Machine.Write(manifest.String(), 0o600, "adoptions.yaml"))

	return sameRoute(route{from: s.caller.Machine, address: address, user: capturedUser})
}

func (s *site) captureCaller() {
	s.caller.DefineService("web", fmt.Sprintf(`workload { user = "%d" }`, capturedUser))
	s.AwaitOutput("web", "services")
	s.caller.Meshctl("capture", "on", "--confirm", "0s")
}

// awaitProxies waits until a call succeeds, and the destination's proxy has counted one.
// Unlike awaitService, it works for adopted addresses, where the application sees the caller's address.
func (s *site) awaitProxies(via route, to service) {
	check.Retry(s.t, to.name+" can be called through the mesh", func() error {
		if err := shortRequest(s.t.Context(), via.client(s.t.Context(), to)); err != nil {
			return err
		}

		metrics := meshtest.Get(s.destination.Client(&http.Transport{DisableKeepAlives: true}), s.destination.MetricsURL)
		for line := range strings.Lines(metrics) {
			if strings.Contains(line, `web"`) && strings.Contains(line, to.name+`"`) {
				return nil
			}
		}
		return errors.New("the destination's proxy has no metrics for the call")
	})
}

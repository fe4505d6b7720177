//go:build integration

// Package incidents_test runs the demo shop on several hosts, breaks it, and checks that the alerts name the cause.
package incidents_test

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"net"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/meshd/meshd/internal/shop"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
	"github.com/meshd/meshd/tests/testutil/meshtest"
)

func TestMain(m *testing.M) { meshtest.Main(m) }

const (
	gatewayHost = "front-1"
	gatewayPort = 80
)

// A layout lists what each host runs.
type layout []struct {
	host  string
	specs []shop.Spec
}

// placement is the usual layout. catalog, cart and recommendations have two instances.
var placement = layout{
	{gatewayHost, []shop.Spec{{Service: "storefront"}, {Service: "recommendations"}}},
	{"app-1", []shop.Spec{{Service: "catalog"}, {Service: "cart"}, {Service: "checkout"}, {Service: "inventory"}}},
	{"app-2", []shop.Spec{{Service: "catalog"}, {Service: "cart"}, {Service: "recommendations"}, {Service: "payments"}, {Service: "bank"}}},
	{"data-1", []shop.Spec{{Service: "store", Role: "primary"}, {Service: "store", Role: "replica"}}},
}

// A mesh is a server and the hosts of a healthy shop with customers.
type mesh struct {
	*meshtest.Mesh
	t     *testing.T
	api   *client.Client
	hosts map[string]*host
	apps  []*app

	// faults holds the initial fault of each service's instances.
	faults map[string]shop.Fault

	// requests and failures count what the customers have seen. simulated counts the failures that an application's fault caused.
	requests, failures, simulated atomic.Int64
	lastFailure                   atomic.Value // a string
}

type host struct {
	*meshtest.Host
	shop *shop.Host
}

// An app is an instance of the shop. It runs in the test's process, with its sockets in its host's network namespace.
type app struct {
	*shop.Instance
	service string
	host    *host
	// kill closes the application's sockets, as if its process had exited.
	kill func()
}

func newMesh(t *testing.T, faults map[string]shop.Fault) *mesh {
	t.Helper()

	return startMesh(t, placement, faults, "", "")
}

// startMesh starts a shop. serverHCL is added to the server's configuration, and manifest to the shop's.
func startMesh(t *testing.T, hosts layout, faults map[string]shop.Fault, serverHCL, manifest string) *mesh {
	t.Helper()
	running := meshtest.Start(t, meshtest.Config{
		Namespaces: true, DefaultPorts: true, ServerHCL: func(*machines.Host) string { return serverHCL },
	})
	m := &mesh{Mesh: running, t: t, api: running.Servers[0].API, hosts: map[string]*host{}, faults: faults}
	m.Apply(shop.Manifest(gatewayPort) + manifest)
	for _, p := range hosts {
		h := m.join(p.host)
		for _, spec := range p.specs {
			m.deploy(h, spec)
		}
	}
	front := m.hosts[gatewayHost]
	front.Machine.Write(shop.GatewayDefinition, 0o600, "services.d", "gateway.hcl")
	m.awaitHealthy()
	m.poll("a customer can check out", func() string {
		return front.Machine.Run("curl", "-fsS", "-X", "POST", fmt.Sprintf("http://127.0.0.1:%d/checkout", gatewayPort)).Stderr
	})
	background(t, func(ctx context.Context) {
		front.shop.RunCustomers(ctx, gatewayPort, func(err error) {
			m.requests.Add(1)
			if err == nil {
				return
			}

			if strings.Contains(err.Error(), shop.SimulatedFailure) { // only the text survives the calls between the services
				m.simulated.Add(1)
			} else {
				m.lastFailure.Store(time.Now().Format("15:04:05 ") + err.Error())
			}
			m.failures.Add(1)
		})
	})
	return m
}

// background runs f until stop is called or the test ends.
func background(t *testing.T, f func(context.Context)) (stop func()) {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	running.Go(func() { f(ctx) })
	t.Cleanup(running.Wait)
	return func() { cancel(); running.Wait() }
}

func (m *mesh) join(name string) *host {
	h := &host{Host: m.Join(name, meshtest.HostConfig{})}
	h.shop = &shop.Host{
		Listen: func(_ context.Context, address string) (l net.Listener, err error) {
			h.Machine.Inside(func() { l, err = net.Listen("tcp", address) })
			return l, err
		},
		Dial: func(_ context.Context, address string) (net.Conn, error) { return h.Machine.Dial(address) },
	}
	m.hosts[name] = h
	return h
}

// sh runs a shell command that must succeed.
func (h *host) sh(command string) {
	h.Machine.T.Helper()
	h.Run("sh", "-ec", command)
}

// powerOff stops a host without letting it send another packet.
func (m *mesh) powerOff(name string) {
	h := m.hosts[name]
	h.sh("ip link set eth0 down")
	h.Agent.Kill()
	h.Proxy.Kill()
	for _, a := range m.apps {
		if a.host == h {
			a.kill()
		}
	}
}

func (m *mesh) powerOn(name string) {
	h := m.hosts[name]
	h.sh("ip link set eth0 up")
	// Start everything at once, or the first health checks would fail.
	h.Agent.Launch()
	h.Proxy.Launch()
	for _, a := range m.apps {
		if a.host == h {
			a.start()
		}
	}
}

// deploy starts and registers an instance.
func (m *mesh) deploy(h *host, spec shop.Spec) {
	spec.Fault = cmp.Or(m.faults[spec.Service], spec.Fault)
	a := &app{Instance: check.Must(h.shop.Place(m.t.Context(), spec)), service: spec.Service, host: h}
	h.Machine.Write(a.Definition(), 0o600, "services.d", a.ID()+".hcl")
	a.start()
	m.apps = append(m.apps, a)
}

// remove deregisters and stops an instance.
func (m *mesh) remove(a *app) {
	check.NoError(m.t, os.Remove(a.host.Machine.Path("services.d", a.ID()+".hcl")))
	a.kill()
	m.apps = slices.DeleteFunc(m.apps, func(other *app) bool { return other == a })
}

func (a *app) start() {
	a.kill = background(a.host.Machine.T, func(ctx context.Context) {
		if err := a.Run(ctx); err != nil {
			a.host.Machine.T.Error(err)
		}
	})
}

// instances returns a service's instances, in the order in which they were deployed.
func (m *mesh) instances(service string) []*app {
	return slices.DeleteFunc(slices.Clone(m.apps), func(a *app) bool { return a.service != service })
}

// setFault sets the fault of all of a service's instances.
func (m *mesh) setFault(service string, f shop.Fault) {
	for _, a := range m.instances(service) {
		a.SetFault(f)
	}
}

func (m *mesh) apply(manifest string) {
	m.t.Helper()
	m.Meshctl("apply", "--wait", "-f", m.Servers[0].Machine.Write(manifest, 0o600, "change.hcl"))
}

// poll is check.Within at a pace that many meshes on one machine can afford.
func (m *mesh) poll(what string, problem func() string) {
	m.t.Helper()
	check.Within(m.t, check.Timeout, what, func() string {
		<-time.After(500 * time.Millisecond)
		return problem()
	})
}

// awaitHealthy waits until the server lists exactly the deployed instances, and all of them are healthy.
func (m *mesh) awaitHealthy() {
	m.t.Helper()
	m.poll("all instances are healthy", func() string {
		list, err := m.api.List(m.t.Context(), client.KindService, client.Selection{})
		if err != nil {
			return err.Error()
		}
		services := map[string]client.ServiceStatus{}
		for _, item := range list.Items {
			var status client.ServiceStatus
			check.NoError(m.t, json.Unmarshal(item.Status, &status))
			services[item.Name] = status
		}
		for _, a := range m.apps {
			if got, want := services[a.service], len(m.instances(a.service)); got.Healthy != want || got.Instances != want {
				return fmt.Sprintf("%s has %+v, want %d healthy instances", a.service, got, want)
			}
		}
		return ""
	})
}

func (m *mesh) customerReport() string {
	report := fmt.Sprintf("%d of %d customer requests have failed", m.failures.Load(), m.requests.Load())
	if last := m.lastFailure.Load(); last != nil {
		report += fmt.Sprint(", most recently at ", last)
	}
	return report
}
